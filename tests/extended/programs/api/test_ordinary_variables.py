"""Ordinary variables are healed from a donor that is in the middle of a step, and resumed on other ranks."""

from tests.system.programs.api.test_ordinary_variables import assert_matches_one_process, launch


def test_sharded_variables_resume_on_other_numbers_of_ranks(tmp_path):
    for ranks, end in ((2, 4), (1, 8), (2, 0)):
        launch(tmp_path, "--groups=1", f"--ranks-per-group={ranks}", END_AT=str(end))
    assert_matches_one_process(tmp_path)
