"""Which manifests and versions a host still needs."""

from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.restarts.manifest import Manifest, ManifestId, Manifests
from outlast.launch.outputs.restarts.storage import FileStorage


def live_manifests(journal: Journal, manifests: Manifests) -> list[Manifest]:
    """Return the manifests from which a start may resume, on this disk or from the store, oldest first.

    Each of a program's trainings has one, because a restart passes through all of them.
    """
    stored_training, stored_step = journal.read().newest_with_files
    ids = manifests.ids()
    oldest_steps = dict[int, int]()
    for training in {id.training for id in ids}:
        oldest_steps[training] = manifests.resume_step(training)
        if journal.store and stored_training <= training:  # the store may be behind
            oldest_steps[training] = min(oldest_steps[training], stored_step if stored_training == training else 0)
    live = (manifests.read(id) for id in ids if id.step >= oldest_steps[id.training])
    return [manifest for manifest in live if manifest]


def hashes_in(manifests: list[Manifest]) -> set[str]:
    """Return the hashes of the versions that some manifests name."""
    return {entry.hash for each in manifests for _, entry in (*each.all_entries, *each.originals.items())}


def prune_disk(journal: Journal, storage: FileStorage, manifests: Manifests, resumed: ManifestId | None = None) -> None:
    """Delete the manifests whose checkpoints are gone, and the kept versions that no live manifest names.

    Args:
        journal: This host's journal.
        storage: Has the versions.
        manifests: This host's manifests.
        resumed: The checkpoint from which this process has resumed. It may be the store's newest.
    """
    kept = storage.files_in("kept")  # first, because the program may keep a version for a manifest that is new
    stored = journal.read().newest_with_files
    if resumed and stored < resumed[:2]:
        stored = resumed[:2]
    steps = {id.training: manifests.checkpoint_steps(id.training) for id in manifests.ids()}
    for id in manifests.ids():
        on_disk = steps.get(id.training, [])
        if id.step < max(on_disk, default=0) and id.step not in on_disk and not (journal.store and id[:2] == stored):
            manifests.remove(id)
    needed = hashes_in(live_manifests(journal, manifests))
    for hash, place in kept.items():
        if hash not in needed and not hash.startswith("."):  # which is being copied
            place.unlink(missing_ok=True)
