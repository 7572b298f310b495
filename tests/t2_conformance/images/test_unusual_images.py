"""Legal but unusual images, as real tools make and deliver them."""

from __future__ import annotations

import subprocess
import tarfile
from types import SimpleNamespace

import pytest

from kits import images
from kits.images import converted, entry, file, hard_link, layer, listing
from xtreemos.images import importing
from xtreemos.images.environment import environment
from xtreemos.images.model import Config
from xtreemos.images.sources import source_of


def imported(folder):
    packs = {}
    importing._fetch(source_of("oci:u:t", str(folder)), folder, images.ARCH, print)
    return listing(importing._convert(folder / "image", SimpleNamespace(put_pack=packs.__setitem__), print, ""), packs)


def test_a_layer_of_umoci_insert_needs_no_padding(tmp_path):
    (tmp_path / "in").mkdir()
    (tmp_path / "in/a").write_text("last")
    for words in ("init --layout u", "new --image u:t", "insert --rootless --image u:t in /opt"):
        subprocess.run([images.tool("umoci"), *words.split()], cwd=tmp_path, check=True)
    assert imported(tmp_path)["/opt/a"][-1] == b"last"


@pytest.mark.needs("skopeo")
def test_an_oci_manifest_may_have_dockers_layer_type(tmp_path):
    images.write_layout(
        tmp_path / "u", "t", [layer([file("a", b"x")])] * 2, layer_type="application/vnd.docker.image.rootfs.diff.tar.gzip"
    )
    assert imported(tmp_path)["/a"][-1] == b"x"


def test_a_hard_link_to_a_device_is_dropped_with_it():
    found = listing(*converted(layer([entry("null", tarfile.CHRTYPE), hard_link("same", "null"), file("a")])))
    assert found.keys() & {"/null", "/same", "/a"} == {"/a"}


def test_a_digest_overrides_the_tag_beside_it():
    digest = f"@sha256:{'0' * 64}"
    for tag in ("", ":1.2"):
        assert source_of(f"registry.example:5000/a{tag}{digest}", "/").reference == f"docker://registry.example:5000/a{digest}"


def test_variables_that_name_the_callers_software_stay_out():
    plain = {"HOME": "/home/a", "JAVA_HOME": "/usr/lib/jvm", "CC": "icc", "FC": "ifx", "SSL_CERT_FILE": "/home/a/ca.pem"}
    assert environment(plain, Config("x86_64"), fixed={"FC"}, xos_folder="/x").keys() & plain.keys() == {
        "HOME",
        "FC",
        "SSL_CERT_FILE",
    }
