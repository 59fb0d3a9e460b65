"""Formats alerts for chat services so that the text is shown literally and triggers no mentions."""

import html
import re
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import urlsplit

Payload = Mapping[str, Any]

DISCORD_MAX_CHARS = 2000
_DISCORD_SUPPRESS_EMBEDS = 1 << 2
_ZERO_WIDTH_SPACE = "\u200b"
_MARKUP_START = re.compile(
    r"(?<![a-z0-9])@(?=[\w*])|@(?=everyone|here)|<(?=[!@#]|users/|at[\s>])"  # mentions
    r"|\](?=[(\[:])|<(?=[a-z]+:\S|(?:a|img|font)\s)",  # links and images, which can hide their address
    re.IGNORECASE,
)


def webhook_request(url: str, alert: Payload) -> tuple[str, Payload]:
    """Return the URL and the JSON body with which to post an alert to a webhook."""
    parts = urlsplit(url)
    for pattern, build in _SERVICES.items():
        if re.match(pattern, f"{parts.hostname}{parts.path}"):
            if build is _discord:  # its Slack-compatible endpoint can't turn off mentions
                url = parts._replace(path=parts.path.rstrip("/").removesuffix("/slack")).geturl()
            return url, build(alert)
    return url, _generic(alert)


def apprise_text(url: str, text: str) -> str:
    """Make an alert's text safe to send through the apprise library, so that it triggers no mentions or markup.

    apprise itself escapes markup for Slack and Teams, but not for Discord.
    """
    text = _break_markup(text)
    return _code_block(text) if url.lower().startswith("discord://") else text


def _break_markup(text: str) -> str:
    """Insert an invisible character into mentions (`@all`, `<!channel>`) and links (`[a](b)`), which disables them."""
    return _MARKUP_START.sub(rf"\g<0>{_ZERO_WIDTH_SPACE}", text)


def _code_block(text: str) -> str:
    """Wrap text in a Markdown code block, defusing its backticks and truncating it to fit one Discord message."""
    text = re.sub(r"`(?=`)", f"`{_ZERO_WIDTH_SPACE}", text)
    fence = "```\n{}\n```"
    return fence.format(text[: DISCORD_MAX_CHARS - len(fence)])


def _generic(alert: Payload) -> Payload:
    """Build the webhook body for an unrecognized service: all of the alert's fields, with mentions and links disabled.

    The service may be a chat server, such as Mattermost, that shows `text`.
    """
    return {**alert, "text": _break_markup(alert["text"])}


def _slack(alert: Payload) -> Payload:
    return {"text": html.escape(alert["text"], quote=False), "mrkdwn": False, "unfurl_links": False}


def _discord(alert: Payload) -> Payload:
    return {"content": _code_block(alert["text"]), "allowed_mentions": {"parse": []}, "flags": _DISCORD_SUPPRESS_EMBEDS}


def _teams(alert: Payload) -> Payload:
    """Build the Microsoft Teams webhook body for an alert, as an Adaptive Card.

    The card uses a TextRun because, unlike a TextBlock, it doesn't interpret Markdown.
    """
    body = [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": alert["text"]}]}]
    card = {"type": "AdaptiveCard", "version": "1.2", "body": body}
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return {"type": "message", "attachments": [attachment]}


def _workflow(alert: Payload) -> Payload:
    """Build the webhook body for a Microsoft workflow URL: a Teams card plus the alert's plain fields.

    The URL doesn't show whether it is a Teams workflow or a custom flow that reads the plain fields.
    """
    return {**_generic(alert), **_teams(alert)}


_SERVICES: dict[str, Callable[[Payload], Payload]] = {
    r"hooks\.slack(-gov)?\.com/services/": _slack,
    r"(\w+\.)?discord(app)?\.com/api/(v\d+/)?webhooks/": _discord,
    r"[^/]+\.webhook\.office\.com/": _teams,
    r"[^/]+\.(logic\.azure|powerplatform|appsplatform)\.[^/]+/(.*/)?workflows/": _workflow,
}
"""The payload builder for each pattern of a webhook's host and path."""
