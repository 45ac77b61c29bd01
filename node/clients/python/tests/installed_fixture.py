"""Tests of the pytest fixture, which `.ci/release command-wheel` runs with the installed wheels."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytest_plugins = ["pytester"]

COMMAND = Path(sys.executable).with_name("rolecast")


@pytest.mark.parametrize("turn", range(2))
def test_each_test_has_an_empty_store_that_is_ready(rolecast_url: str, turn: int) -> None:
    from rolecast import Mesh

    with Mesh() as mesh:
        assert repr(mesh) == repr(Mesh(rolecast_url))
        assert mesh.kept_roles() == []
        mesh.send("orders", "17 shoes", keep="1h")
        assert len(mesh.kept_roles()) == 1


def test_it_passes_on_the_token_that_the_node_writes_on_some_systems(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytester.makeconftest("import importlib.metadata; importlib.metadata.files = lambda _: None")
    pytester.makepyfile("""
        def test_it(rolecast_url):
            from rolecast import Mesh

            with Mesh(rolecast_url) as mesh:
                assert mesh.kept_roles() == []
    """)
    script = f"""#!/bin/sh
        umask 077
        echo 0123456789abcdef > "$4/http.token"
        exec '{COMMAND}' "$@" --http-token-file "$4/http.token"
    """
    os.chmod(pytester.makefile("", rolecast=script), 0o755)
    monkeypatch.setenv("PATH", str(pytester.path))
    pytester.runpytest_subprocess().assert_outcomes(passed=1)


@pytest.mark.usefixtures("rolecast_url")
def test_the_command_finds_the_same_node() -> None:
    from rolecast import Mesh

    with Mesh() as mesh, mesh.listen("chat") as messages:
        subprocess.run([COMMAND, "send", "chat", "hello"], check=True, timeout=60)
        assert next(messages).text == "hello"


def test_it_ignores_the_mesh_of_the_user_and_leaves_nothing_behind(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("ROLECAST_SECRET_FILE", "ROLECAST_ATTACH", "ROLECAST_TOKEN"):
        monkeypatch.setenv(name, str(pytester.path / "own"))
    pytester.makepyfile("""
        import os, socket, pytest
        seen = {}

        def test_with(rolecast_url):
            assert not os.environ.get("ROLECAST_TOKEN", "").endswith("own")
            seen.update(port=int(rolecast_url.rsplit(":")[-1]), socket=os.environ["ROLECAST_ATTACH"])
            assert os.path.exists(seen["socket"])

        def test_after():
            assert os.environ["ROLECAST_TOKEN"].endswith("own") and "ROLECAST_URL" not in os.environ
            assert not os.path.exists(os.path.dirname(seen["socket"]))
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", seen["port"]))
    """)
    pytester.runpytest_subprocess("-W", "error").assert_outcomes(passed=2)


def test_a_missing_or_failing_command_is_explained(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytester.makeconftest("import importlib.metadata; importlib.metadata.files = lambda _: None")
    pytester.makepyfile("def test_it(rolecast_url): pass")
    monkeypatch.setenv("PATH", str(pytester.path))
    pytester.runpytest_subprocess().stdout.fnmatch_lines(["E *needs the command*rolecast-cli*"])
    os.chmod(pytester.makefile("", rolecast="#!/bin/sh\necho no space >&2; exit 3"), 0o755)
    pytester.runpytest_subprocess().stdout.fnmatch_lines(["E *exited with code 3*", "no space"])


def test_the_plugin_leaves_room_for_the_patches_of_gevent() -> None:
    source = "import sys, rolecast_pytest; assert not {'rolecast', 'ssl'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", source], check=True)
