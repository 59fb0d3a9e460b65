"""A secret is in no fingerprint and no checkpoint, and replacing it changes nothing."""

import base64
import dataclasses
import json
import re
from pathlib import Path

import pytest
from paths import DATA_DIR
from tracked_scripts import train, train_until

import outlast
from outlast.config import kept_toml
from outlast.core.run_dir.checkpoint_files import check_changes, read_metadata
from outlast.core.run_dir.run_identity import NOTES
from outlast.core.store.store_ownership import ForeignStoreError, StoreClaim
from outlast.errors import EXIT_REFUSED, UserError
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.trainer.config.sections import Config, trajectory_fields
from outlast.utils.messages import credentials
from tests.unit.programs.state.fingerprint.test_fingerprint import build, fingerprint
from tests.unit.utils.messages.test_credentials import forget_secrets, no_known_secrets  # noqa: F401

EVERYWHERE = {
    "setup": """
model.hf_token, client, headers = "MARK_attribute_" + VERSION, Meter(), None
client.settings = {"password": "MARK_item_" + VERSION}
class Uploads:
    def __init__(self):
        self.api_key, self.count = "MARK_state_" + VERSION, 0
    def state_dict(self):
        return dict(vars(self))
    def load_state_dict(self, state):
        vars(self).update(state)
others = [uploads := Uploads()]""",
    "update": """
uploads.count += 1
if step == 1:
    headers = {"Authorization": "Bearer " + os.environ["REPORT_API_KEY"], "X": client.settings["password"], "n": 1}
    run.state["url"] = "https://host/?key=" + os.environ["REPORT_API_KEY"]""",
    "result": "headers, vars(uploads), run.state['url']",
}


def files_with(folder: Path, mark: str) -> list[Path]:
    files = (file for file in folder.rglob("*") if file.is_file() and file.name != "train.py")
    return [file for file in files if mark.encode() in file.read_bytes()]


def on_host(patch: pytest.MonkeyPatch, version: str) -> dict[str, str]:
    """Act as a new process that has one version of all secrets, and return the script's lines."""
    forget_secrets(patch)
    patch.setenv("REPORT_API_KEY", f"MARK_variable_{version}")
    return {place: text.replace("VERSION", repr(version)) for place, text in EVERYWHERE.items()}


def test_a_resumed_run_has_the_new_hosts_secrets_wherever_it_had_the_old(tmp_path, monkeypatch, capsys):
    expected = train(tmp_path / "undisturbed", on_host(monkeypatch, "2"))
    train_until(tmp_path / "resumed", on_host(monkeypatch, "1"), 5)
    assert train(tmp_path / "resumed", on_host(monkeypatch, "2")) == expected
    assert not files_with(tmp_path, "MARK") and not re.search("warning|MARK|trained with", capsys.readouterr().out)
    digests = {json.loads(file.read_text())["digest"] for file in tmp_path.glob("*/done.json")}
    assert len(digests) == 1


def test_a_secret_that_training_has_obtained_is_withheld_and_named_once(tmp_path, capsys):
    lines = {"update": "access_token = f'MARK_q7Zx9K{step}'\nrun.state['api_key'] = f'MARK_w3Yv8J{step}'"}
    train(tmp_path, lines, checkpoint_every=2)
    out = capsys.readouterr().out
    assert not files_with(tmp_path, "MARK") and "warning" not in out
    assert len(re.findall(r"not saving the credential in .*access_token", out)) == out.count("credential") == 1


def test_a_token_that_changes_the_training_is_still_compared(tmp_path):
    train_until(tmp_path, {"setup": "model.eos_token = '<|endoftext|>'"}, 2)
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        train(tmp_path, {"setup": "model.eos_token = '<|im_end|>'"})


def with_token(token: str | None) -> dict:
    return fingerprint([*build(), FingerprintEntries({}, {"hparams": {"hf_token": token}})])


def fingerprint_of_release_0_5_0() -> dict:
    """Return that of a stored run, whose `Linear.hf_token` is `MARK_made_up_1`."""
    return read_metadata(DATA_DIR / "stored_runs/release-0.5.0-loop/run", 3)["trajectory"]


@pytest.mark.parametrize("value", ["'MARK_first'", "['a', 'postgres://user:MARK_w3Yv8J@host/db']"])
def test_a_secret_that_the_script_no_longer_has_is_never_shown_or_stored_again(value):
    earlier = fingerprint_of_release_0_5_0() | {"Linear.hf_token": value}
    current = earlier | {"Linear.hf_token": "None", NOTES: {}}
    with pytest.raises(UserError, match=r"different contents of Linear\.hf_token") as error:
        check_changes(earlier, current, (), "run", flags=False)
    changes = check_changes(earlier, current, ["Linear.hf_token"], "run", flags=False)
    assert changes and "MARK" not in f"{error.value}{changes}"


def test_an_earlier_releases_store_stays_the_runs_own_once_its_secret_is_replaced(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(credentials, "is_credential_setting", lambda *_: False)
        earlier = {key: value for key, value in with_token("MARK_first").items() if key != NOTES}
    stored = {2: {"step": 2, "trajectory": json.loads(json.dumps(earlier))}}
    StoreClaim(str(tmp_path / "store"), tmp_path / "first").acquire(stored[2], {})
    claim = StoreClaim(str(tmp_path / "store"), tmp_path / "second")
    removal = {"trajectory": with_token(None), "changes": [[2, "hparams.hf_token", "#secret", "#secret"]]}
    for current in ({"step": 4, "trajectory": with_token("MARK_second")}, {"step": 4, **removal}):
        assert claim.check(current, stored)
        claim.check_history(current, stored)
    with pytest.raises(ForeignStoreError, match="seed"):
        claim.check({"step": 4, "trajectory": with_token("MARK_second") | {"seed": 77}}, stored)


SESSION = """
class Session:
    def state_dict(self):
        return dict(vars(self))
    def load_state_dict(self, state):
        vars(self).update(state)
others = [session := Session()]
session.access_token = {}"""


def test_a_refreshed_token_leaves_the_new_process_its_own(tmp_path, monkeypatch, capsys):
    def lines(token: str) -> dict[str, str]:
        forget_secrets(monkeypatch)
        monkeypatch.setattr(credentials, "MAX_SECRETS", 1)  # as after many refreshes
        return {
            "setup": SESSION.format(repr(token)),
            "entered": f"run.state['api_key'] = '{token}_other'",
            "update": "if step < 4: session.access_token = f'MARK_q7Zx9K{step}'",
            "result": "session.access_token, run.state['api_key']",
        }

    train_until(tmp_path, lines("MARK_first"), 5)
    assert train(tmp_path, lines("MARK_second")).endswith("'MARK_second', 'MARK_second_other']")
    assert not files_with(tmp_path, "MARK")
    assert len(re.findall(r"warning: Session.access_token.* held a credential", capsys.readouterr().out)) == 1


def test_a_secret_that_the_new_process_lacks_is_named(tmp_path, monkeypatch, capsys):
    lines = {"setup": SESSION.format(None), "update": "if step == 1: session.access_token = os.environ['HF_TOKEN']"}
    monkeypatch.setenv("HF_TOKEN", "MARK_variable")
    train_until(tmp_path, lines, 5)
    forget_secrets(monkeypatch)
    monkeypatch.delenv("HF_TOKEN")
    train(tmp_path, lines)
    assert capsys.readouterr().out.count("warning: Session.access_token held a secret") == 1


def test_a_password_that_is_a_word_is_replaced_only_under_its_own_name(tmp_path, monkeypatch):
    lines = {
        "setup": "model.mode, phase, login, db_password = 'training', None, None, None",
        "update": """
if step == 1:
    phase = run.state["phase"] = "training started"
    db_password = os.environ["PGPASSWORD"]
    login = {"password": db_password, "role": "training"}""",
        "result": "phase, run.state['phase'], db_password, login",
    }
    monkeypatch.setenv("PGPASSWORD", "training")
    train_until(tmp_path, lines, 5)
    forget_secrets(monkeypatch)
    monkeypatch.setenv("PGPASSWORD", "sunshine")
    expected = "'training started', 'training started', 'sunshine', {'password': 'sunshine', 'role': 'training'}]"
    assert train(tmp_path, lines).endswith(expected)


def test_the_record_of_step_1_has_no_secret(tmp_path, monkeypatch):
    def tokens_seen(token: str) -> list[str]:
        forget_secrets(monkeypatch)
        model, optimizer, *others = build()
        seen = []
        with outlast.run(str(tmp_path), model, optimizer, *others, steps=1, untracked=["seen"]) as run:
            run.state["hf_token"] = token
            for step in run:
                for microbatch in step:
                    microbatch.backward(sum(p.sum() for p in model.parameters()), 1)
                seen.append(run.state["hf_token"])
        return seen

    assert tokens_seen("MARK_first") == ["MARK_first"] and tokens_seen("MARK_second") == ["MARK_second"]
    (file,) = tmp_path.glob("checkpoints/*/state.json")
    assert b"MARK" not in base64.b64decode(json.loads(file.read_text())["origin"]["state"])


def test_a_custom_section_of_the_built_in_trainer_stores_no_secret():
    @dataclasses.dataclass(frozen=True)
    class Reports:
        api_key: str = ""
        every: int = 1

    @dataclasses.dataclass(frozen=True)
    class WithReports(Config):
        reports: Reports = dataclasses.field(default_factory=Reports)

    config = WithReports(reports=Reports("MARK_setting"))
    assert trajectory_fields(config) == trajectory_fields(WithReports()) and "reports.every" in trajectory_fields(
        config
    )
    assert "MARK" not in kept_toml(config)


def test_ordinary_values_with_the_names_of_credentials_are_restored(tmp_path, capsys):
    lines = {
        "setup": "storage_key, token, seen = 'models/step-000.pt', 'GPT2_small', []",
        "update": """
if step < 4:
    storage_key = run.state["storage_key"] = f"models/step-{step:03d}.pt"
    token = ["New-York", "20310506", "JavaScript"][int(step) - 1]
    seen.append(f"the word {token}")""",
        "result": "storage_key, token, seen, run.state['storage_key']",
    }
    expected = train(tmp_path / "undisturbed", lines)
    train_until(tmp_path / "resumed", lines, 5)
    assert train(tmp_path / "resumed", lines) == expected
    assert not re.search("warning|credential", capsys.readouterr().out)


def test_an_obtained_secret_is_named_at_a_restart_and_takes_no_collection_with_it(tmp_path, monkeypatch, capsys):
    lines = {
        "setup": "api_key, history, session = 'MARK_a1b2c3d4', [], None",
        "update": """
if step < 4:
    api_key = f"MARK_q7Zx9K{step}"
    session = {"access_token": f"MARK_w3Yv8J{step}", "calls": int(step)}
    history += [int(step), *[session["access_token"]] * (step == 3)]""",
        "result": "api_key, history, session",
    }
    train_until(tmp_path, lines, 5)
    assert "warning" not in capsys.readouterr().out
    forget_secrets(monkeypatch)
    result = train(tmp_path, lines)
    assert result.endswith("'MARK_a1b2c3d4', [1, 2, 3, '<secret>'], {'access_token': '<secret>', 'calls': 3}]")
    (warning,) = re.findall("warning.*", capsys.readouterr().out)
    assert all(name in warning for name in ("api_key", "history", "session")) and not files_with(tmp_path, "MARK")


def test_a_run_resumes_whose_release_did_not_recognize_a_token(tmp_path, monkeypatch, capsys):
    lines = {"setup": "model.headers = ['a', 'hf_' + 'NotARealToken' * 3]"}
    with monkeypatch.context() as patch:
        patch.setattr(credentials, "_FORMS", re.compile("(?!)"))
        patch.setattr(credentials, "_TOKEN", re.compile("(?!)"))
        train_until(tmp_path / "earlier", lines, 5)
    assert files_with(tmp_path / "earlier", "NotARealToken")
    assert train(tmp_path / "earlier", lines) == train(tmp_path / "new", lines)
    assert not files_with(tmp_path / "new", "NotARealToken")
    assert not files_with(max((tmp_path / "earlier").glob("checkpoints/step-*")), "NotARealToken")
    out = capsys.readouterr().out
    assert len(re.findall(r"would go unnoticed: \w+\.headers", out)) == 1 and "NotARealToken" not in out
