"""What a node keeps of a purged VO, in `node/audits/VO.FINGERPRINT`: the audit logs and, if the VO is dissolved, its last document."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.vo.records.document import Trust

LAST_DOCUMENT: Final = "dissolved"


def folder_of(paths: NodePaths, vo: str, root_sha256: bytes) -> Path:
    """Return the folder of one VO."""
    return paths.private / "audits" / f"{vo}.{root_sha256.hex()[:16]}"


def make(paths: NodePaths, vo: str, root_sha256: bytes) -> Path:
    """Create that folder, and return it."""
    folder = folder_of(paths, vo, root_sha256)
    folder.parent.mkdir(exist_ok=True, mode=0o700)
    folder.mkdir(exist_ok=True, mode=0o700)
    return folder


def note_dissolved(paths: NodePaths, trust: Trust) -> None:
    """Keep the document that dissolves a VO. From then on this node removes the VO, however often it is interrupted."""
    assert trust.document.dissolved_at
    write_atomically(make(paths, trust.vo, trust.root_sha256) / LAST_DOCUMENT, trust.signed)


def is_dissolved(paths: NodePaths, vo: str, root_sha256: bytes) -> bool:
    """Tell whether this node knows that a VO is dissolved."""
    return (folder_of(paths, vo, root_sha256) / LAST_DOCUMENT).exists()


def was_name_used(paths: NodePaths, vo: str) -> bool:
    """Tell whether any dissolved VO had this name."""
    return any((paths.private / "audits").glob(f"{vo}.*/{LAST_DOCUMENT}"))


def last_document(paths: NodePaths, root_sha256: bytes) -> bytes:
    """Return the document that has dissolved the VO with this root; empty if there is none."""
    found = next((paths.private / "audits").glob(f"*.{root_sha256.hex()[:16]}/{LAST_DOCUMENT}"), None)
    return found.read_bytes() if found else b""


def logs_of(paths: NodePaths, vo: str) -> list[Path]:
    """Return the audit logs of the purged VO of this name that was the last to write one."""
    logs = sorted((paths.private / "audits").glob(f"{vo}.*/*.jsonl"), key=lambda path: path.name)
    return [path for path in logs if path.parent == logs[-1].parent]


def all_logs(paths: NodePaths) -> list[Path]:
    """Return the audit logs of all purged VOs, without their numbered segments."""
    return sorted((paths.private / "audits").glob("*/*[!0-9].jsonl"))
