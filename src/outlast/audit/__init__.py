"""`outlast audit`: verifies a run's guarantees from its event log.

`audit(events)` and `compare(a, b)` are pure functions; `audit_command` is their command line. Does not import torch.

Start reading at `verdict.py`.
"""

from outlast.audit.incidents import Incident
from outlast.audit.report import audit_command, incident_table, to_json
from outlast.audit.verdict import Audit, Comparison, Difference, Step, audit, compare

__all__ = [
    "Audit",
    "Comparison",
    "Difference",
    "Incident",
    "Step",
    "audit",
    "audit_command",
    "compare",
    "incident_table",
    "to_json",
]
