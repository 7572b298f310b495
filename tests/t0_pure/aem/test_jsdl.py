"""JSDL documents as people save them, their mistakes by line, and the script that stages files. What elements become is in adapters/test_standards.py."""

import re
import subprocess

import pytest

from kits.bes import definition, program
from xtreemos.aem import jsdl
from xtreemos.errors import UsageError

TEXT = """<JobDefinition xmlns="http://schemas.ggf.org/jsdl/2005/11/jsdl">
  <JobDescription>
    <Application>
      <POSIXApplication xmlns="http://schemas.ggf.org/jsdl/2005/11/jsdl-posix">
        <Executable>/opt/my tools/fit</Executable>
        <Argument>Größe 2</Argument>
        <Environment name="A">1</Environment>
        <WallTimeLimit>60</WallTimeLimit>
      </POSIXApplication>
    </Application>
    <DataStaging>
      <FileName>in put</FileName>
      <CreationFlag>overwrite</CreationFlag>
      <Source><URI>file:///data/a%20b</URI></Source>
    </DataStaging>
  </JobDescription>
</JobDefinition>
"""
JOB = jsdl.Described(
    ["/opt/my tools/fit", "Größe 2"],
    env={"A": "1"},
    wall_s=60,
    staged=(jsdl.Staged("in put", "overwrite", False, "file:///data/a%20b", ""),),
)


def declared(encoding):
    return f'<?xml version="1.0" encoding="{encoding}"?>\n{TEXT}'


FORMS = {
    "plain": TEXT.encode(),
    "mark": declared("UTF-8").encode("utf-8-sig"),
    "windows": declared("windows-1252").replace("\n", "\r\n").encode("cp1252"),
    "chinese": declared("GB18030").encode("gb18030"),
    "utf-16": declared("UTF-16").encode("utf-16"),
    "utf-16 without mark": TEXT.encode("utf-16-be"),
    "saved anew as utf-16": declared("UTF-8").encode("utf-16"),
    "saved anew as utf-8": declared("utf-16").encode(),
    "pasted below an empty line": f"\n {declared('UTF-8')}".encode(),
    "prefixes": re.sub(r"<(/?)", r"<\1ns1:", TEXT).replace("xmlns=", "xmlns:ns1=").replace(" name=", " ns1:name=").encode(),
    "pretty": re.sub(r">(/opt[^<]*|60|in put|overwrite|file:[^<]*)<", r">\n  \1\n  <", TEXT).encode(),
    "other spellings": TEXT.replace("Größe 2", "Gr&#246;ß<!-- x --><![CDATA[e 2]]>")
    .replace("%20", " ")
    .replace("60", "6.0E1")
    .encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_each_form_of_a_document_is_the_same_job(form):
    assert jsdl.read(FORMS[form], "j") == JOB


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ("</Argument>", "</Argumnet>", "j:7: this is no XML: mismatched tag"),
        ("<Argument>", "<Argument>&x;", "j:7: this is no XML: undefined entity"),
        ("<JobDefinition", "<!DOCTYPE a [<!ENTITY x 'y'>]><JobDefinition", "j:2: JSDL has no DOCTYPE"),
        ("UTF-8", "ascii", "j:7: this line is no ASCII"),
        ("UTF-8", "klingon", "j:1: the encoding klingon is not known"),
        ("UTF-8", "hex", "j:1: the encoding hex is not known"),
        (' xmlns="http://schemas.ggf.org/jsdl/2005/11/jsdl">', ">", "j:2: the document is JobDefinition (no JSDL)"),
        ("/opt/my tools/fit", "", "j:6: a job needs an executable"),
        ('name="A"', 'name="A B"', "j:8: 'A B' cannot be the name"),
        (">60<", ">1h<", "j:9: WallTimeLimit is no number"),
        ("WallTime", "CPUTime", "j:9: CPUTimeLimit in POSIXApplication is not supported"),
        ("overwrite", "replace", "j:14: CreationFlag is 'replace'"),
        ("file://", "gsiftp://host", "j:15: files are not staged by gsiftp"),
        ("%20", "%00", "j:15: this is no URI"),
    ],
)
def test_a_mistake_is_named_by_its_line(old, new, told):
    with pytest.raises(UsageError) as caught:
        jsdl.read(declared("UTF-8").replace(old, new).encode(), "j")
    assert caught.value.line().startswith(told)


@pytest.mark.parametrize(
    ("flag", "code", "files"),
    [
        ("overwrite", 0, {"-in": "new", "target": "new"}),
        ("append", 0, {"-in": "oldnew", "target": "oldoldnew"}),
        ("dontOverwrite", 74, {"-in": "old", "target": "old", "$(out)'": "old"}),
    ],
)
def test_files_are_staged_as_their_flag_says_and_deleted_only_when_they_are_safe(tmp_path, flag, code, files):
    for name, text in {"source": "new", "-in": "old", "target": "old"}.items():
        (tmp_path / name).write_text(text)
    text = program("cat", more="<p:Input>-in</p:Input><p:Output>$(out)'</p:Output>") + "".join(
        f"<DataStaging><FileName>{name}</FileName><CreationFlag>{flag}</CreationFlag>{more}<{way}><URI>file://{tmp_path}/{way.lower()}</URI></{way}></DataStaging>"
        for name, way, more in (("-in", "Source", ""), ("$(out)'", "Target", "<DeleteOnTermination>true</DeleteOnTermination>"))
    )
    script = jsdl.script(jsdl.read(definition(text).encode(), "j"))
    assert subprocess.run(["sh", "-s"], input=script.encode(), cwd=tmp_path, capture_output=True, check=False).returncode == code
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"source": "new", **files}
