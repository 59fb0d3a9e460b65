"""The web dashboard, which shows a live or finished run from its event log."""
