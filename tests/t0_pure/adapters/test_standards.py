"""JSDL, BES and radical.saga as tables: what their words become, and what is refused."""

from __future__ import annotations

import subprocess
from xml.etree.ElementTree import fromstring

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kits.bes import SPACES, definition, program
from xtreemos.adapters.bes import jsdl, wire
from xtreemos.adapters.gridrpc import FunctionHandle
from xtreemos.adapters.radical import words
from xtreemos.errors import PermissionRefused, Unreachable, UsageError
from xtreemos.jobs.model import Label, State
from xtreemos.saga.errors import BadParameter, DoesNotExist, NotThere

TRUE = program("true")


def resources(text):
    return f"{TRUE}<Resources>{text}</Resources>"


@pytest.mark.parametrize(
    ("text", "field", "value"),
    [
        (program("echo", " a b", "", "$X"), "argv", ["echo", " a b", "", "$X"]),
        (program("cat").replace("p:POSIX", "h:HPCProfile").replace("p:", "h:"), "argv", ["cat"]),
        (program("env", more='<p:Environment name="A">1 2</p:Environment>'), "env", {"A": "1 2"}),
        (program("cat", more="<p:Input> in </p:Input>"), "stdin", "in"),
        (program("cat", more="<p:Output>out</p:Output>"), "stdout", "out"),
        (program("cat", more="<p:Error>err</p:Error>"), "stderr", "err"),
        (program("cat", more="<p:WorkingDirectory>/xos/demo/v</p:WorkingDirectory>"), "cwd", "/xos/demo/v"),
        (program("cat", more="<p:WallTimeLimit>60</p:WallTimeLimit>"), "wall_s", 60),
        (program("cat", more="<p:MemoryLimit>1048577</p:MemoryLimit>"), "memory_bytes", 2 << 20),
        (
            f"<JobIdentification><JobName>fit</JobName><JobProject>x</JobProject></JobIdentification>{TRUE}",
            "label",
            Label("bes", "fit"),
        ),
        (resources("<TotalCPUCount><Exact>4.0</Exact><Exact>2</Exact></TotalCPUCount>"), "cpus", 2),
        (
            resources('<IndividualCPUCount><LowerBoundedRange exclusiveBound="true">2</LowerBoundedRange></IndividualCPUCount>'),
            "cpus",
            3,
        ),
        (
            resources("<TotalCPUCount><Range><LowerBound>2</LowerBound><UpperBound>8</UpperBound></Range></TotalCPUCount>"),
            "cpus",
            2,
        ),
        (
            resources("<TotalPhysicalMemory><LowerBoundedRange>2.097152E6</LowerBoundedRange></TotalPhysicalMemory>"),
            "memory_bytes",
            2 << 20,
        ),
        (
            resources("<CandidateHosts><HostName>n1</HostName><HostName>n2</HostName></CandidateHosts>"),
            "where",
            "(node==n1 or node==n2)",
        ),
        (
            resources("<CPUArchitecture><CPUArchitectureName>arm</CPUArchitectureName></CPUArchitecture>"),
            "where",
            "(arch==aarch64)",
        ),
        (resources("<ExclusiveExecution>false</ExclusiveExecution>"), "inherit", False),
    ],
)
def test_what_jsdl_becomes(text, field, value):
    wanted = jsdl.read(fromstring(definition(text)))
    assert getattr(wanted, field) == value
    assert Label.read(" ".join(wanted.label.words())) == wanted.label


@pytest.mark.parametrize(
    ("text", "kind", "told"),
    [
        ("", BadParameter, "executable"),
        (TRUE + TRUE, BadParameter, "one job"),
        (f"{TRUE}<DataStaging/>", BadParameter, "DataStaging"),
        (f'{TRUE}<Resources xmlns="urn:other"/>', NotThere, "urn:other"),
        (program("cat", more="<p:UserName>root</p:UserName>"), NotThere, "UserName"),
        (program("cat", more='<p:Input filesystemName="HOME">x</p:Input>'), NotThere, "filesystemName"),
        (resources("<ExclusiveExecution>true</ExclusiveExecution>"), NotThere, "Exclusive"),
        (resources("<TotalResourceCount><Exact>2</Exact></TotalResourceCount>"), NotThere, "TotalResourceCount"),
        (resources("<CandidateHosts><HostName>n1 or cpus>0</HostName></CandidateHosts>"), BadParameter, "no name"),
        *[
            (resources(f"<TotalCPUCount><Exact>{bad}</Exact></TotalCPUCount>"), BadParameter, "(?i)cpu")
            for bad in ("", "many", "INF", "NaN", "-1")
        ],
    ],
)
def test_what_jsdl_is_refused(text, kind, told):
    with pytest.raises(kind, match=told):
        jsdl.read(fromstring(definition(text)))


def test_each_state_is_one_of_bes_and_ends_are_ends():
    assert {state: wire.STATES[state] in {"Finished", "Failed", "Cancelled"} for state in State} == {
        state: state.is_end for state in State
    }
    assert set(wire.STATES.values()) == {"Pending", "Running", "Finished", "Failed", "Cancelled"}


@pytest.mark.parametrize(
    ("error", "code", "detail"),
    [
        (NotThere("x"), "soap:Client", ["UnsupportedFeatureFault"]),
        (BadParameter("x"), "soap:Client", ["InvalidRequestMessageFault"]),
        (UsageError("x"), "soap:Client", ["InvalidRequestMessageFault"]),
        (DoesNotExist("x"), "soap:Client", ["InvalidActivityIdentifierFault"]),
        (PermissionRefused("x"), "soap:Client", ["NotAuthorizedFault"]),
        (Unreachable("x"), "soap:Server", []),
    ],
)
def test_the_fault_of_an_error(error, code, detail):
    fault = fromstring(wire.envelope(wire.fault("soap:Fault", error))).find("s:Body/s:Fault", SPACES)
    assert (fault.findtext("faultcode"), [one.tag.partition("}")[2] for one in fault.iterfind("detail/*")]) == (code, detail)


@given(st.text())
def test_any_text_stays_text(text):
    sent = wire.envelope(wire.reference("bes:ActivityIdentifier", "http://here/", text))
    assert len(list(wire.read(sent).body.iter())) == 4


@pytest.mark.parametrize(
    "data", [b"", b"<a", b"<a/>", b"\xff", b'<!DOCTYPE a [<!ENTITY x "y">]><a>&x;</a>', "<a/>".encode("utf-16-le")]
)
def test_what_is_no_envelope_is_refused(data):
    with pytest.raises(BadParameter):
        wire.read(data)


@pytest.mark.parametrize(
    ("attributes", "code", "files"),
    [
        ({"Executable": "echo", "Arguments": ["$A", 2], "Environment": ["A=1"], "Output": "o o"}, 0, {"o o": "1 2\n"}),
        (
            {"Executable": "cat", "PreExec": ["echo x > i"], "Input": "i", "Output": "o", "WorkingDirectory": "a b/c"},
            0,
            {"a b/c/o": "x\n"},
        ),
        ({"Executable": "sh -c 'echo 1; echo 2 >&2'", "Output": "o", "Error": "o"}, 0, {"o": "1\n2\n"}),
        (
            {"Executable": "sh -c 'echo 2 >&2; exit 3'", "Error": "e", "PostExec": ["echo after > o"]},
            3,
            {"e": "2\n", "o": "after\n"},
        ),
    ],
)
def test_what_a_description_of_radical_saga_does(attributes, code, files, tmp_path):
    found = words.description(attributes)
    done = subprocess.run(
        [found.executable, *found.arguments], env={"PATH": "/usr/bin:/bin", **found.environment}, cwd=tmp_path, check=False
    )
    assert (done.returncode, {name: (tmp_path / name).read_text() for name in files}) == (code, files)


def test_the_processes_of_radical_saga_share_the_output_file():
    given = {
        "Executable": "fit",
        "Output": "out",
        "WorkingDirectory": "w",
        "NumberOfProcesses": 2,
        "FileTransfer": ["a < out"],
        "Cleanup": True,
    }
    found = words.description(given)
    assert (found.arguments, found.output, found.working_directory) == (["-c", "fit"], "out", "w")
    assert (found.number_of_processes, found.file_transfer, found.cleanup) == (2, ["a < out"], "True")


def test_radical_saga_counts_minutes():
    found = words.description({"Executable": "/bin/fit", "WallTimeLimit": 2, "TotalCPUCount": 3, "TotalPhysicalMemory": 100})
    assert (found.name, found.wall_time_limit, found.total_cpu_count, found.total_physical_memory) == ("fit", 120, 3, 100)


@pytest.mark.parametrize("name", ["", "sqrt", "math.", "os.system('x')"])
def test_a_handle_of_gridrpc_names_a_function(name):
    with pytest.raises(UsageError):
        FunctionHandle(name)
