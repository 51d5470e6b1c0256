"""The iSCSI pages of the Ceph Dashboard, used as a person uses them."""

import pathlib

from rest_api import dashboard
from rest_api.browser import Browser

# What a list offers that has just been opened.
OFFERED = "//ngb-popover-window//*[normalize-space(text())='{}']"
INITIATOR = "//*[@formarrayname='initiators']"


class Pages:
    """Somebody who has logged in."""

    def __init__(self, browser: Browser, board: dashboard.Dashboard, pictures: pathlib.Path) -> None:
        self.browser, self.board, self.pictures = browser, board, pictures
        self.browser.open(board.url)
        self.browser.fill("//input[@name='username']", dashboard.USER)
        self.browser.fill("//input[@name='password']", dashboard.PASSWORD)
        self.browser.click("//*[@type='submit']")
        self.browser.find("//cd-health")

    def create_target(self, target: str, image: str, host: str, name: str, secret: str) -> None:
        """Fills in the form: a target with one disk, for one host that has to show its secret."""
        browser = self.browser
        browser.open(f"{self.board.url}/#/block/iscsi/targets/create")
        browser.fill("//input[@id='target_iqn']", target)
        self._choose("//a[contains(., 'Add portal')]", "lus.cluster:127.0.0.1")
        self._choose("//a[contains(., 'Add image')]", image)
        browser.click("//label[@for='acl_enabled']")
        browser.click("//button[contains(., 'Add initiator')]")
        browser.fill("//input[@formcontrolname='client_iqn']", host)
        browser.fill(f"{INITIATOR}//input[@formcontrolname='user']", name)
        browser.fill(f"{INITIATOR}//input[@formcontrolname='password']", secret)
        self._choose(f"{INITIATOR}//a[contains(., 'Add image')]", image)
        browser.screenshot(self.pictures / "dashboard-create.png")
        browser.click("//button[@type='submit']")
        browser.click(f"//datatable-body-row[contains(., '{target}')]//a[contains(@class, 'expand')]")
        browser.find(f"//cd-iscsi-target-details//*[contains(text(), '{host}')]")
        browser.screenshot(self.pictures / "dashboard-target.png")

    def overview(self) -> None:
        """The gateways with their state."""
        self.browser.open(f"{self.board.url}/#/block/iscsi/overview")
        self.browser.find("//cd-iscsi//*[normalize-space(text())='up']")
        self.browser.screenshot(self.pictures / "dashboard-overview.png")

    def _choose(self, button: str, text: str) -> None:
        self.browser.click(button)
        self.browser.click(OFFERED.format(text))
        # The list stays open until something else is clicked.
        self.browser.click("//div[contains(@class, 'card-header')]")
