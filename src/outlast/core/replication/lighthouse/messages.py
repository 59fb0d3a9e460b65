"""The lighthouse's gRPC messages: those of torchft 0.2, and outlast's extensions.

The classes are built from a table of fields, because generated code would be tied to one protobuf version. They are
`Any` to a type checker.
"""

from typing import Any

from google.protobuf import descriptor_pb2, message_factory, timestamp_pb2

QUORUM = "/torchft.LighthouseService/Quorum"
HEARTBEAT = "/torchft.LighthouseService/Heartbeat"
LEAVE = "/outlast.Lighthouse/Leave"
"""The unary gRPC method that reports that a replica group has left, permanently or temporarily."""
COMPILING = "it is compiling"
"""The reason for leaving that the lighthouse passes on to the other ranks of the group."""
LEFT_OUT = "it is left out"
"""The reason for leaving temporarily with which a group stops counting as one that has the job's newest state."""
STOPPED_AS_ASKED = "stopped as asked"
STOPPED = "its process is stopped"
LATE = "no progress within the expected time"
NO_LARGE_PACKETS = "its heartbeats reach the lighthouse, but larger messages don't pass"
FAULTS = (STOPPED, LATE, NO_LARGE_PACKETS)
"""The reasons for leaving temporarily that promise no return."""
FINISHED = "it has trained the last step"
"""The reason for leaving permanently after which a group saves the run's results."""
ATTEND = "/outlast.Lighthouse/Attend"
"""The streaming gRPC method that a process keeps open while it lives. Its responses announce departures of peers."""

WAITS = "/outlast.Lighthouse/Waits"
"""The unary gRPC method that describes what a replica group's pending quorum request is waiting for."""

VOUCH = "/outlast.Lighthouse/Vouch"
"""The unary gRPC method that reports peers as alive because their data arrives, even if their heartbeats are late."""

ECHO = "/outlast.Lighthouse/Echo"
"""The unary gRPC method that answers with as many bytes as it gets, up to `ECHO_BYTES`."""
ECHO_BYTES = 9000
"""A size that needs a full packet on any network."""

NUMBER = "/outlast.Lighthouse/Number"
"""The unary gRPC method that reserves a block of replica IDs for a launcher, so that no two launchers share an ID."""

JOB = "outlast-job"
"""The metadata key that carries `job_key(token)` in each call. Jobs are isolated from each other."""

_TYPES = descriptor_pb2.FieldDescriptorProto
_MESSAGES: dict[str, dict[str, tuple[int, str]]] = {
    "torchft.QuorumMember": {
        "replica_id": (1, "string"),
        "address": (2, "string"),
        "store_address": (3, "string"),
        "step": (4, "int64"),
        "world_size": (5, "uint64"),
        "shrink_only": (6, "bool"),
        "data": (7, "string"),  # JSON
        "commit_failures": (8, "int64"),
    },
    "torchft.Quorum": {
        "quorum_id": (1, "int64"),
        "participants": (2, "repeated torchft.QuorumMember"),
        "created": (3, "google.protobuf.Timestamp"),
    },
    "torchft.LighthouseQuorumRequest": {
        "requester": (1, "torchft.QuorumMember"),
        "packs": (100, "bool"),  # extension: the caller accepts a compressed response
    },
    "torchft.LighthouseQuorumResponse": {
        "quorum": (1, "torchft.Quorum"),
        "packed": (100, "bytes"),  # extension: the response compressed with zlib; members' data is repetitive
        "remembers": (101, "bool"),  # extension: the lighthouse remembers members across restarts
    },
    "torchft.LighthouseHeartbeatRequest": {"replica_id": (1, "string")},
    "torchft.LighthouseHeartbeatResponse": {},
    "outlast.LeaveRequest": {
        "replica_id": (1, "string"),
        "reason": (2, "string"),
        "gone": (3, "bool"),  # permanent: the name can't be used again
    },
    "outlast.LeaveResponse": {
        "others": (2, "bool"),  # whether another live member has the newest state
        "peer_alive": (3, "bool"),  # whether another live member was at the last quorum's highest step
        "peer_step": (4, "int64"),  # that step
        "highest_step": (5, "int64"),  # over all of the job's quorums since the lighthouse started
        "compiling": (6, "bool"),  # whether a rank of this group has just given the reason `COMPILING`
    },
    "outlast.AttendRequest": {
        "replica_id": (1, "string"),
        "probe": (2, "string"),  # the `Endpoint` on which this process listens until it exits
        "machine": (3, "string"),  # `pid_namespace_id()`; the lighthouse can inspect local processes
        "pid": (4, "int64"),
        "peers": (5, "repeated string"),  # the other members of the caller's last quorum
    },
    "outlast.WaitsRequest": {"replica_id": (1, "string")},
    "outlast.WaitsResponse": {"text": (1, "string")},  # empty if the member has no pending request
    "outlast.VouchRequest": {"replica_id": (1, "string"), "members": (2, "repeated string")},
    "outlast.VouchResponse": {},
    "outlast.Echo": {"padding": (1, "bytes")},
    "outlast.NumberRequest": {
        "launch": (1, "string"),  # a unique name for the launcher
        "had": (2, "int64"),  # the first ID that it was given before, or -1
    },
    "outlast.NumberResponse": {"first": (1, "int64")},
    "outlast.Departure": {
        "replica_id": (1, "string"),
        "reason": (2, "string"),
        "gone": (3, "bool"),  # its process has exited, as far as is known, so its connections close by themselves
        "after": (4, "int64"),  # creation time of the last quorum before the departure, in Unix nanoseconds
    },
}


def _build_classes() -> dict[str, Any]:
    files = [descriptor_pb2.FileDescriptorProto.FromString(timestamp_pb2.DESCRIPTOR.serialized_pb)]
    for package in ("torchft", "outlast"):
        file = descriptor_pb2.FileDescriptorProto(name=f"{package}.proto", package=package, syntax="proto3")
        file.dependency.append("google/protobuf/timestamp.proto")
        for name, fields in _MESSAGES.items():
            if not name.startswith(f"{package}."):
                continue
            message = file.message_type.add(name=name.partition(".")[2])
            for field, (number, kind) in fields.items():
                label = _TYPES.LABEL_REPEATED if kind.startswith("repeated ") else _TYPES.LABEL_OPTIONAL
                kind = kind.removeprefix("repeated ")
                descriptor = message.field.add(name=field, number=number, label=label)
                if "." in kind:
                    descriptor.type = _TYPES.TYPE_MESSAGE
                    descriptor.type_name = f".{kind}"
                else:
                    descriptor.type = _TYPES.Type.Value(f"TYPE_{kind.upper()}")
        files.append(file)
    classes = message_factory.GetMessages(files)  # in a pool that is separate from torchft's generated messages
    return {name: classes[name] for name in _MESSAGES}


_classes = _build_classes()
QuorumMember: Any = _classes["torchft.QuorumMember"]
Quorum: Any = _classes["torchft.Quorum"]
QuorumRequest: Any = _classes["torchft.LighthouseQuorumRequest"]
QuorumResponse: Any = _classes["torchft.LighthouseQuorumResponse"]
HeartbeatRequest: Any = _classes["torchft.LighthouseHeartbeatRequest"]
HeartbeatResponse: Any = _classes["torchft.LighthouseHeartbeatResponse"]
LeaveRequest: Any = _classes["outlast.LeaveRequest"]
LeaveResponse: Any = _classes["outlast.LeaveResponse"]
WaitsRequest: Any = _classes["outlast.WaitsRequest"]
WaitsResponse: Any = _classes["outlast.WaitsResponse"]
VouchRequest: Any = _classes["outlast.VouchRequest"]
VouchResponse: Any = _classes["outlast.VouchResponse"]
Echo: Any = _classes["outlast.Echo"]
NumberRequest: Any = _classes["outlast.NumberRequest"]
NumberResponse: Any = _classes["outlast.NumberResponse"]
AttendRequest: Any = _classes["outlast.AttendRequest"]
Departure: Any = _classes["outlast.Departure"]
