"""A builder for in-memory zip archives."""

import io
import zipfile


def zipped(content: bytes, *names: str) -> bytes:
    """Return a zip in which each of the named files has this content."""
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        for name in names:
            archive.writestr(name, content)
    return out.getvalue()
