"""What a host does about a script's files and loops if the run's only group spans hosts.

Rank 0's host is *in charge*: it does what the launcher of a run on one host does, and the ranks of all hosts act as if
there were no other launcher. Hosts that share its directories write to its journal. Any other disk has a journal
without a store, and `outputs/restarts/node_files.py` makes its files part of the checkpoints.

    RUN/written/disk         a random id, by which hosts notice that they share the run directory
    RUN/written/nodes/KEY/   takes the place of the run directory for the files of a disk that isn't rank 0's
"""

import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import xxhash

from outlast.config.context.loop_plan import LoopPlan
from outlast.config.context.placement import Local
from outlast.config.context.rank_plan import NodeDisk, RankPlan
from outlast.errors import StorageError
from outlast.launch.multinode.roster import Host
from outlast.launch.outputs.journal import Journal, Neighbor
from outlast.launch.outputs.restarts.node_files import NodeFileClient, NodeFileServer
from outlast.launch.outputs.restarts.storage import FileStorage
from outlast.launch.outputs.upkeep import open_journal
from outlast.launch.start_files import StartFiles
from outlast.launch.store.outputs import OutputCopier
from outlast.utils.files.exclusive_creation import create_exclusive


class NodeRole:
    """Follows a host from one start of the group to the next. A spare touches no file.

    Args:
        journal: The journal of the host that is in charge, as it would be on this one. It isn't open yet.
        outputs: Copies that journal's outputs once it is started, if the run has a store.
        find_plan: Returns the run's loops, when this host takes charge.
        log: Prints a line.

    Attributes:
        disk: Is equal on hosts that share both the run directory and the working directory.
        is_in_charge: Whether this host has had rank 0 in its last group.
        files: Puts the files aside, if this host is the first of its disk.
        server: Gives those files to the other hosts.

    Raises:
        StorageError: The run directory can't be written.
    """

    def __init__(
        self,
        journal: Journal,
        outputs: OutputCopier | None,
        find_plan: Callable[[], LoopPlan | None],
        log: Callable[[str], object],
    ) -> None:
        self._journal = journal
        self._outputs = outputs
        self._find_plan = find_plan
        self._log = log
        key = xxhash.xxh3_64_hexdigest(ascii(journal.cwd).encode())
        self._other_journal = replace(journal, store="", run_dir=str(Path(journal.run_dir, "written", "nodes", key)))
        self._opened = set[Journal]()
        self._files_journal: Journal | None = None
        self._other_disks: Sequence[NodeDisk] = ()
        self.disk = f"{_directory_id(Path(journal.run_dir))}-{key}"
        self.is_in_charge = False
        self.files: StartFiles | None = None
        self.server: NodeFileServer | None = None

    def take_place(self, hosts: Sequence[Host], index: int, plan: RankPlan, loops: LoopPlan | None) -> RankPlan:
        """Prepare this disk for a start of the group, and return the plan of this host's ranks.

        Args:
            hosts: The group's hosts.
            index: This host's place among them.
            plan: The plan of its previous ranks, if it has had any.
            loops: The loops that rank 0's host knows, unless this is that host.

        Raises:
            UserError: The run's files or its store can't be used.
        """
        disks = [host.disk for host in hosts]
        first_here = disks.index(self.disk)
        journal = self._other_journal if first_here else self._journal
        if index == 0:
            loops = plan.loops if self.is_in_charge else self._find_plan()
        if index != first_here:
            self.give_up()
            journal = replace(journal, overflow="")  # the launcher that would move those records is on another host
        elif journal != self._files_journal:
            self.give_up()
            self._open(journal, has_loops=bool(loops and loops.nests))
        elif self.files and index and loops and loops.nests and not (plan.loops and plan.loops.nests):
            self.files.undo_start()
        self.is_in_charge = index == 0
        if self.files:
            self.files.before_start()

        firsts = [(node, host) for node, host in enumerate(hosts) if disks.index(host.disk) == node]
        node_disks = tuple(NodeDisk(node, host.id, host.address, host.port) for node, host in firsts)
        self._other_disks = node_disks[1:]
        # All ranks must take the same decisions about the store, although only those of rank 0's disk record outputs.
        outputs = None
        if self._journal.store:
            outputs = self._journal if first_here else journal
        return replace(plan, placement=Local(), loops=loops, files=journal, outputs=outputs, disks=node_disks)

    def collect_results(self, token: str) -> None:
        """Copy the other disks' results to this one, once the script has ended. Raises `OSError` if that fails."""
        for disk in self._other_disks:
            NodeFileClient(self._journal, disk, token).collect_results(FileStorage(self._journal))

    def give_up(self) -> None:
        """Leave the files to whichever host is placed next, because the group has been formed without this one."""
        if self._outputs:
            self._outputs.is_in_charge = False
        self.is_in_charge = False
        self.files = self.server = self._files_journal = None

    def _open(self, journal: Journal, has_loops: bool) -> None:
        """Take charge of the files that a journal records. Those of this disk's other role are results too."""
        Path(journal.run_dir).mkdir(parents=True, exist_ok=True)
        if journal in self._opened:
            journal.note_launch()
        else:
            open_journal(journal)
            self._opened.add(journal)
        other = self._other_journal if journal == self._journal else self._journal
        earlier_roles = list[Neighbor]()
        if other.file.exists():
            earlier_roles.append(Neighbor(other.file, other.file.stat().st_mtime_ns, is_same_run=True))
        self._files_journal = journal
        self.files = StartFiles(journal, self._log)
        self.files.open(earlier_roles)
        if has_loops:
            self.files.note_start_elsewhere()
        self.server = NodeFileServer(journal)
        if self._outputs and journal == self._journal:
            self._outputs.is_in_charge = True


def _directory_id(run_dir: Path) -> str:
    file = run_dir / "written" / "disk"
    try:
        create_exclusive(file, secrets.token_hex(8).encode())
        return f"{file.read_text()}-{file.stat().st_ino}"  # a copy of the directory, as in an image, is another one
    except OSError as e:
        raise StorageError(f"cannot write {file}: {e.strerror}") from None
