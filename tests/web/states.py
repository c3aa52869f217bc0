"""The dashboard with volumes in unusual states, on a cluster with one pool. Every command that a page offers is run."""

import json
import subprocess
from itertools import pairwise

from harness import Harness, log
from launcher import Cluster
from visit import PHONE_WIDTH, Visit

COMMANDS = "[aria-label=Commands]"
HISTORY = "[aria-label=History]"
TREE = "[aria-label='Snapshots and clones']"


def start_cluster(visit: Visit, name: str) -> Cluster:
    (visit.harness.root / name).mkdir()
    cluster = Cluster(Harness(visit.harness.root / name), visit.n1.binary)
    cluster.up(1)
    return cluster


def open_volume(visit: Visit, name: str, text: str, selector: str = "main") -> str:
    """Returns the page's address, which follows the volume when its name changes."""
    address = f"#volume?name={name}&id={json.loads(visit.n1.must('--json', 'volume', 'show', name))['id']}"
    visit.go("#", "Health")
    visit.go(address, text, selector)
    return address


def run_offered(visit: Visit, prefix: str) -> str:
    """Fills in every field, and runs the commands. An undelete comes last, because it renames the volume."""
    lines = visit.browser.value(f"""(() => {{
        document.querySelectorAll('[data-field]').forEach((field, nth) => {{
            field.value = field.options ? field.options[field.options.length - 1].value : '{prefix}' + nth;
            field.dispatchEvent(new Event('input', {{ bubbles: true }}));
        }});
        return [...document.querySelectorAll('.command button')].map(it => it.dataset.copy);
    }})()""")
    assert lines and all(lines), lines
    for line in sorted(lines, key=lambda line: " undelete " in line):
        visit.run_line(line)
    return "\n".join(lines)


def search_labels_and_pools(visit: Visit) -> None:
    visit.csnap("volume create east --size 1M", "volume create west --size 1M", "volume label west site=New")
    visit.n1.must("volume", "label", "east", "site=New York")
    for search, found in [("site=New York", ["east"]), ("default", []), ('site="new york" ea', ["east"]), ("site=New we", ["west"])]:
        visit.go(f"#volumes?search={search}", "Volumes")
        visit.expect(f"{search} finds {found}", lambda: visit.texts("tbody a") == found and " of " in visit.browser.text("h1"))  # noqa: B023


def delete_a_parent(visit: Visit) -> None:
    visit.csnap("volume create base --size 1M", "snapshot create base@first", "clone base@first child")
    open_volume(visit, "base", "@first", TREE)
    visit.csnap("volume delete base --recursive")
    # A namesake has a history of its own. It is in the trash too, and a third volume has the name.
    visit.csnap("volume create base --size 1M", "snapshot create base@second", "volume delete base --recursive", "volume create base --size 1M")
    visit.expect_text("Another volume has that name now", COMMANDS)
    visit.expect_text("snapshot create base@first", HISTORY)
    assert "@second" not in visit.browser.text(HISTORY) and "volume delete base" in visit.browser.text(HISTORY)
    visit.look("deleted")
    assert " undelete " in run_offered(visit, "back")

    visit.csnap("volume create gone --size 1M", "snapshot create gone@first", "clone gone@first heir")
    address = open_volume(visit, "gone", "@first", TREE)
    visit.csnap("volume delete gone --recursive --now", "volume create gone --size 1M", "snapshot create gone@second", "volume delete gone --recursive --now")
    visit.go(address, "The volume is deleted", COMMANDS)
    visit.expect_text("snapshot create gone@first", HISTORY)
    assert "@second" not in visit.browser.text(HISTORY)
    visit.expect("no command is left", lambda: not visit.texts(f"{COMMANDS} .command"))

    open_volume(visit, "west", "Take a snapshot")
    visit.csnap("volume delete west")
    visit.expect_text("Bring it back from the trash")
    run_offered(visit, "")
    visit.expect_text("Take a snapshot")


def use_volumes_that_cannot_change(visit: Visit) -> None:
    image = visit.harness.root / "origin.raw"
    image.write_bytes(bytes(1 << 20))
    visit.csnap(f"volume create adopted --origin {image}", "snapshot create adopted@first")
    open_volume(visit, "adopted", "does not grow an adopted origin")
    run_offered(visit, "adopted")

    visit.csnap("volume create busy --size 20M", "snapshot create busy@first")
    visit.start_guest(visit.n1, "busy")
    open_volume(visit, "busy", "Stop the guest first")
    run_offered(visit, "busy")
    visit.harness.stop("guest")

    second = start_cluster(visit, "second-site")
    visit.csnap("volume create mirrored --size 1M", "snapshot create mirrored@first")
    token = visit.n1.must("mirror", "token", "dr", "mirrored", "--address", "127.0.0.1:7005")
    subprocess.run(second.command("mirror", "add", "dr", "--every", "1h"), input=token, text=True, check=True, capture_output=True)
    visit.harness.wait_until("the copy is complete", lambda: " ok " in second.must("mirror", "list"))
    visit.csnap("mirror demote dr")
    open_volume(visit, "mirrored", "this volume is not the primary")
    visit.expect_text("Clone the snapshot")
    run_offered(visit, "mirrored")
    second.down()


def read_a_large_family(visit: Visit) -> None:
    visit.csnap("volume create template --size 1M", "snapshot create template@v1")
    visit.csnap(*(line for number in range(24) for line in [f"clone template@v1 clone{number}", f"snapshot create clone{number}@own"]))
    open_volume(visit, "template", "Clone the snapshot")
    visit.expect("each clone has its snapshot or a link", lambda: visit.browser.text(TREE).count("@own") + len(visit.texts(".more a")) == 24)
    assert "left out of this large tree" in visit.browser.text(TREE) and "volume tree template" in run_offered(visit, "large")
    visit.browser.value("document.querySelector('.more a').click()")
    visit.expect("the link leads to the snapshot", lambda: visit.browser.text("h1").startswith("clone") and "@own" in visit.browser.text(TREE))


def ask_a_slow_server(visit: Visit) -> None:
    """A real server cannot be made to miss only these deadlines, so the test changes the answers in the browser."""
    visit.csnap("volume create slow --size 1M", "snapshot create slow@first")
    open_volume(visit, "slow", "Clone the snapshot")
    visit.browser.value("""(original => window.fetch = async (path, options) => {
        const response = await original(path, options);
        if (!path.startsWith('data/volume?')) return response;
        const [volume, failure] = [await response.json(), 'there was no answer within 3 s'];
        return Response.json({ ...volume, family: [{ ...volume.family[0], list: null, failure }], history: undefined, history_failure: failure });
    })(fetch) && null""")
    visit.expect_text("1 snapshot not known: there was no answer within 3 s", TREE)
    assert "no answer within 3 s" in visit.browser.text(HISTORY) and "has not listed the snapshots" in visit.browser.text(COMMANDS)
    assert "volume tree slow" in run_offered(visit, "slow")
    visit.browser.call("/refresh", {})


def scroll_from_a_chart(visit: Visit) -> None:
    visit.browser.emulate(PHONE_WIDTH, 700, "light")
    visit.go("#", "Requests per second")
    visit.browser.value("document.querySelector('.chart').scrollIntoView({ block: 'center' })")
    x, y, top = visit.browser.value("(box => [box.x + 30, box.y + 40, scrollY])(document.querySelector('.chart svg').getBoundingClientRect())")
    for distance in [0, 200]:
        visit.browser.touch("touchStart", (x, y))
        visit.expect("the finger points at the past", lambda: visit.texts(".chart time"))
        for step in range(20, distance, 20):
            visit.browser.touch("touchMove", (x, y - step))
        visit.browser.touch("touchEnd")
        visit.expect("the figures are live again", lambda: not visit.texts(".chart time"))
    assert visit.browser.value("scrollY") > top


def read_nested_clones(visit: Visit) -> None:
    names = [f"nested-clone-with-a-long-name-{number}" for number in range(10)]
    visit.csnap(f"volume create {names[0]} --size 1M")
    for parent, clone in pairwise(names):
        visit.csnap(f"snapshot create {parent}@before-the-upgrade", f"clone {parent}@before-the-upgrade {clone}")
    for name in [names[0], names[-1]]:
        visit.browser.emulate(PHONE_WIDTH, 700, "light")
        open_volume(visit, name, names[5], TREE)
        assert visit.browser.value("(tree => tree.scrollWidth <= tree.clientWidth)(document.querySelector('.tree').parentNode)"), "the tree is wider than its card"
        assert f"clone of {names[-2]}@before-the-upgrade" in visit.browser.text(TREE)
        visit.look(name)


def use_encrypted_volumes(visit: Visit) -> None:
    root = visit.harness.root
    (root / "passphrase").touch(0o600)
    (root / "passphrase").write_text("correct horse battery staple")
    visit.csnap(f"key init --out {root}/master.key --passphrase-file {root}/passphrase", "volume create secret --size 1M --encrypt", "snapshot create secret@first")
    visit.go("#volumes?search=secret", "encrypted", "tbody")
    open_volume(visit, "secret", "encrypted", "[aria-label=Properties]")
    visit.expect_text("A backup to plain is not offered")
    assert " backup " not in run_offered(visit, "secret")
    visit.csnap(f"repo init safe {root}/safe --passphrase-file {root}/passphrase")
    open_volume(visit, "secret", "Back it up")
    visit.look("encrypted")
    assert "--repo safe" in run_offered(visit, "again")

    visit.csnap("snapshot create east@first", "key default on")
    open_volume(visit, "east", "Copy it to an encrypted volume")
    assert " clone " not in run_offered(visit, "east")


STEPS = [search_labels_and_pools, delete_a_parent, use_volumes_that_cannot_change, read_a_large_family, ask_a_slow_server, scroll_from_a_chart, read_nested_clones, use_encrypted_volumes]


def visit_states(visit: Visit) -> None:
    visit.n1 = start_cluster(visit, "states")
    visit.url = visit.serve("states", visit.n1)
    visit.csnap(f"repo init plain {visit.harness.root}/plain --no-encryption")
    for step in STEPS:
        log(step.__name__)
        step(visit)
    visit.harness.stop("states")
    visit.n1.down()
