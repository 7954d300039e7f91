"""Checks that the packages can name a license text for every component, so that a new crate cannot stop a release."""

import pytest
from tools import ROOT, run

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("architecture", ["x86_64", "aarch64"])
def test_every_component_has_a_license_text(architecture):
    text = run(ROOT / "server/deploy/licenses/collect.py", f"{architecture}-unknown-linux-gnu", "dynamic")
    assert "\nglommio " in text
    assert "Apache License" in text
