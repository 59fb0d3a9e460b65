"""The faults that the simulator injects."""

from outlast.core.replication.protocol.effects import Failed
from sim.process import SimProcess
from sim.world import World


def inject_fault(world: World, victim: SimProcess | None) -> None:
    """Inject a random fault from the scenario's distribution into `victim`, or into a random live process."""
    rng = world.rng
    faults = world.scenario.faults
    kind = rng.choices(list(faults), list(faults.values()))[0]
    if not world.alive:
        return
    if victim is None or victim.dead:
        victim = rng.choice(world.alive)
    remaining_s = max(0.0, world.scenario.faults_end_s - world.now)
    seconds = min(remaining_s, world.between(0.05, 1.5) if rng.random() < 0.5 else world.between(0.5, 15.0))
    match kind:
        case "crash":
            crash(world, victim)
        case "freeze":
            freeze(world, victim, seconds)
        case "stall":
            freeze(world, victim, seconds, beats_s=min(seconds, world.between(0.0, 4.0)))
        case "cut lighthouse":
            cut(world, victim, None, seconds)
        case "cut peer":
            cut(world, victim, rng.choice(world.alive), seconds)
        case "isolate":
            for other in [None, *world.alive]:
                cut(world, victim, other, seconds)
        case "lighthouse":
            crash_lighthouse(
                world, min(remaining_s, world.between(20.0, 60.0)) if rng.random() < 0.1 else min(seconds, 3.0)
            )
        case "twin":
            freeze(world, victim, seconds)
            world.launch_after(seconds * rng.random(), victim.group)
        case "join":
            world.launch_after(0.0, victim.group)
        case "stop":
            world.log(victim, "is asked to stop")
            victim.stopping = True
        case "blackout":
            for process in list(world.alive):
                crash(world, process)
        case _:
            raise ValueError(f"unknown fault {kind!r}")


def crash(world: World, process: SimProcess) -> None:
    """Kill a process without notice, and schedule its restart."""
    world.log(process, "CRASHES")
    world.terminate(process)
    long = world.rng.random() < 0.15
    world.launch_after(world.between(5.0, 20.0) if long else world.between(0.1, 3.0), process.group)


def freeze(world: World, process: SimProcess, seconds: float, beats_s: float | None = None) -> None:
    """Pause a process. With `beats_s` only training hangs: it still serves state, and sends heartbeats that long.

    A resumed process sees its expired timers and its pending messages in either order.
    """
    world.log(process, f"{'STALLS' if beats_s is not None else 'FREEZES'} for {seconds:.2f} s")
    world.last_beat(process, world.now + (beats_s or 0.0))
    process.frozen_until = max(process.frozen_until, world.now + seconds)
    process.stalled = beats_s is not None
    world.after(seconds, _thaw, world, process)


def _thaw(world: World, process: SimProcess) -> None:
    if process.dead or process.frozen_until > world.now:
        return
    process.beat_from = world.now + world.rng.random() * world.times.beat
    world.log(process, "resumes")
    if process.inbox:
        world.resume(process, world.rng.choice(process.inbox))


def cut(world: World, one: SimProcess, other: SimProcess | None, seconds: float) -> None:
    """Cut the network between two simulated processes for `seconds`. If `other` is None, it is the lighthouse."""
    if one is other:
        return
    world.log(one, f"CUT from {other.name if other else 'the lighthouse'} for {seconds:.2f} s")
    if other is None:
        world.last_beat(one, world.now)
    pair = frozenset((one, other))
    world.cuts[pair] = max(world.cuts.get(pair, 0.0), world.now + seconds)


def crash_lighthouse(world: World, seconds: float) -> None:
    """Crash the lighthouse, failing its pending calls, and restart it later."""
    lighthouse = world.lighthouse
    if not lighthouse.up:
        return
    world.log(None, f"LIGHTHOUSE CRASHES for {seconds:.2f} s")
    for w in lighthouse.crash():
        w.fail(Failed("connection reset"))
    world.after(seconds, _start_lighthouse, world)


def _start_lighthouse(world: World) -> None:
    world.log(None, "lighthouse starts")
    world.lighthouse.start(world.now)
    for process in world.alive:
        process.beat_from = max(process.beat_from, world.now + world.rng.random() * 2 * world.times.beat)
