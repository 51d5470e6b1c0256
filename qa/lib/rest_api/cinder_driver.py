"""OpenStack Cinder's RBDISCSIDriver from PyPI, without Cinder's services: two hosts get a volume, use it, and give it back.

The driver runs in a process of its own: it changes how Python's threads and sockets work.
"""

import json
import os
import sys
import types
from typing import Any

import pypi
import qa
from rest_api import rest

PACKAGES = ("cinder==29.0.0", "rbd-iscsi-client==0.1.8", "setuptools<81")
TARGET = f"{qa.IQN}:cinder"
HOSTS = ("iqn.1994-05.com.redhat:nova1", "iqn.1994-05.com.redhat:nova2")
VOLUME = "volume-qa"
GROUP = "lus"


class Driver:
    """The driver's process, which takes the name of a method and of a host, and answers what the method gave."""

    def __init__(self, cluster: qa.Cluster, api: rest.Api) -> None:
        place = pypi.folder("cinder", *PACKAGES)
        self._env = {**cluster.env, "PYTHONPATH": f"{qa.ROOT}/qa/lib:{place}", "PYTHONWARNINGS": "ignore"}
        self._api = api

    def __call__(self, method: str, host: str) -> dict[str, Any]:
        """What a compute node has to know to log in; nothing after `terminate_connection`."""
        done = qa.run([sys.executable, __file__, self._api.url, method, host], env=self._env)
        return json.loads(done.stdout.splitlines()[-1])


def _drive(url: str, method: str, host: str) -> None:
    """In the driver's process."""
    from cinder.volume import configuration
    from cinder.volume.drivers.ceph import rbd_iscsi
    from oslo_config import cfg

    wanted = configuration.Configuration(rbd_iscsi.rbd.RBD_OPTS + rbd_iscsi.RBD_ISCSI_OPTS, config_group=GROUP)
    options = {
        "rbd_pool": "rbd",
        "rbd_user": "admin",
        "rbd_ceph_conf": os.environ["CEPH_CONF"],
        "rbd_iscsi_api_user": rest.USER,
        "rbd_iscsi_api_password": rest.PASSWORD,
        "rbd_iscsi_api_url": url,
        "rbd_iscsi_target_iqn": TARGET,
    }
    for name, value in options.items():
        cfg.CONF.set_override(name, value, group=GROUP)
    driver = rbd_iscsi.RBDISCSIDriver(configuration=wanted)
    driver.do_setup(None)
    driver.check_for_setup_error()
    given = getattr(driver, method)(types.SimpleNamespace(name=VOLUME), {"initiator": host})
    print(json.dumps(given or {}))


if __name__ == "__main__":
    _drive(*sys.argv[1:])
