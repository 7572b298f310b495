"""A hook of MkDocs that sets the contributors' pages apart: those that `not_in_nav` in mkdocs.yml names.

They stay in the site, so that links to them work and are checked. The search omits them, and each links to their own index.
"""

import posixpath

from mkdocs.structure.pages import Page

INDEX = "internals/index.md"


def on_page_markdown(markdown: str, *, page: Page, **_context: object) -> str:
    """Return a page's text, with a note below the title if the page is for contributors."""
    if not page.file.inclusion.is_not_in_nav():
        return markdown
    page.meta["search"] = {"exclude": True}
    if page.file.src_uri == INDEX:
        return markdown
    link = posixpath.relpath(INDEX, posixpath.dirname(page.file.src_uri) or ".")
    title, _, body = markdown.partition("\n\n")
    return f"{title}\n\n*This is one of the [pages for contributors]({link}).*\n\n{body}"
