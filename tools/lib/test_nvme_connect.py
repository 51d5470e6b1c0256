"""doc/hosts/lus-nvme-connect, with stand-ins for sysfs, the keyring and nvme-cli. The suite lus/nvme runs it on a real kernel."""

import configparser
import os
import pathlib
import re
import subprocess
import tempfile
import unittest

HOSTS = pathlib.Path(__file__).resolve().parents[2] / "doc/hosts"
NQN, HOST = "nqn.2026-11.com.example:store", "nqn.2026-11.com.example:web1"
OLD_KEY, NEW_KEY = (f"NVMeTLSkey-1:01:{letter * 48}:" for letter in "AB")
DHCHAP_KEY = f"DHHC-1:00:{'C' * 48}:"
PORTS = ("4420", "4421")
REFUSED = "Connection refused"
TEMPORARY = 75

# Shell functions that take the place of programs. The file `error.PORT` makes connects to that daemon fail.
STAND_INS = r"""
modprobe() { :; }
timeout() { "${@:2}"; }
sleep() { SECONDS=$((SECONDS + 1000)); }

# The serial number is 000000 and the key's first letter twice, and the digest is that letter.
derive() {
    letter=${1:16:1}
    identity="NVMe1R01 $HOST $NQN $letter="
}
insert() { echo "000000${letter,}${letter,} I--Q--- 1 perm 3b010000 0 0 psk $identity: 32" >>"$ROOT/proc/keys"; }
revoke() { sed -i "/ $1:/s/I--Q/IR-Q/" "$ROOT/proc/keys"; }

nvme() {
    local letter identity key
    echo "$*" >>"$ROOT/arguments"
    case "$NVME_CLI $*" in
    *\ version) echo "nvme version $NVME_CLI (git $NVME_CLI)" ;;
    *\ discover\ *)
        [[ -e $ROOT/during-discovery ]] && mv "$ROOT/during-discovery" "$ROOT/etc/nvme/$NQN.tls"
        [[ -e $ROOT/error.4420 && -e $ROOT/error.4421 ]] && return 1
        printf 'trsvcid: %s\nsubnqn:  %s\ntraddr:  127.0.0.1\n' 4420 "$NQN" 4421 "$NQN" ;;
    2.*\ check-tls-key\ *)
        [[ $* =~ --keydata\ ([^ ]+) ]] && derive "${BASH_REMATCH[1]}" || return
        if [[ $* == *--insert* ]]; then insert; else echo "$identity"; fi ;;
    2.*\ tls-key\ --revoke\ *) revoke "$3" ;;
    3.*\ keys\ check-tls-psk\ *)
        read -r key && derive "$key" || return
        [[ $* != *--verbose* ]] || printf 'Key is valid (HMAC 1, length 32)\n%s\nKey is not loaded\n' "$identity" ;;
    3.*\ keys\ insert-tls-psk\ *) read -r key && derive "$key" && insert ;;
    3.*\ keys\ revoke\ --identity\ *) revoke "$4" ;;
    *) return 1 ;;
    esac
}

# A write to /dev/nvme-fabrics.
dd() (
    umask 022
    read -r request
    [[ $request =~ trsvcid=([0-9]+) ]] && port=${BASH_REMATCH[1]}
    [[ -e $ROOT/during-connect ]] && source "$ROOT/during-connect"
    [[ -e $ROOT/error.$port ]] && echo "dd: error writing '/dev/nvme-fabrics': $(<"$ROOT/error.$port")" >&2 && exit 1
    for ((number = 0; ; number++)); do [[ -e $ROOT/sys/class/nvme/nvme$number ]] || break; done
    mkdir "$ROOT/sys/class/nvme/nvme$number" && cd "$_" || exit
    echo "$NQN" >subsysnqn; echo "$HOST" >hostnqn; echo live >state; : >delete_controller
    echo "traddr=127.0.0.1,trsvcid=$port,src_addr=127.0.0.1" >address
    echo none >dhchap_secret; echo none >dhchap_ctrl_secret
    [[ $request =~ dhchap_secret=([^,]+) ]] && echo "${BASH_REMATCH[1]}" >dhchap_secret
    [[ $request =~ tls_key=([0-9]+) ]] || exit 0
    for file in $TLS_FILES; do printf '%08x\n' "${BASH_REMATCH[1]}" >"$file"; done
)
"""


class Host:
    """A host's files below `root`. Two daemons serve its subsystem."""

    def __init__(self, root: pathlib.Path, linux: str, nvme_cli: str) -> None:
        self.root = root
        self.said = ""
        files = {
            "connect": re.sub(r"/sys/|/proc/keys|/etc/nvme", lambda found: f"{root}{found[0]}", (HOSTS / "lus-nvme-connect").read_text()),
            "stand-ins": STAND_INS,
            "etc/nvme/hostnqn": HOST,
            "etc/nvme/hostid": "4c555300-0000-4000-8000-000000000001",
            "etc/nvme/lus.conf": f"{NQN} 127.0.0.1",
            "proc/keys": "",
            "sys/module/nvme_tcp/parameters/tls_handshake_timeout": "10",
        }
        for name, text in files.items():
            self.write(name, text)
        for name in ("sys/class/nvme", "run"):
            (root / name).mkdir(parents=True)
        self.environment = {
            "PATH": os.environ["PATH"],
            "BASH_ENV": str(root / "stand-ins"),
            "RUNTIME_DIRECTORY": str(root / "run"),
            "ROOT": str(root),
            "NQN": NQN,
            "HOST": HOST,
            "NVME_CLI": nvme_cli,
            "TLS_FILES": {"6.12": "tls_key tls_configured_key", "7.2": "tls_key"}[linux],
        }

    def write(self, name: str, text: str, mode: int = 0o600) -> pathlib.Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
        path.chmod(mode)
        return path

    def set_tls_key(self, key: str) -> None:
        self.write(f"etc/nvme/{NQN}.tls", key)

    def set_errors(self, errors: dict[str, str]) -> None:
        for port in PORTS:
            (self.root / f"error.{port}").unlink(missing_ok=True)
        for port, error in errors.items():
            self.write(f"error.{port}", error)

    def run(self, *arguments: str) -> int:
        words = ["bash", str(self.root / "connect"), *arguments]
        done = subprocess.run(words, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        self.said = done.stdout + done.stderr
        for file in self.root.glob("sys/class/nvme/*/delete_controller"):
            if file.read_text():
                file.parent.rename(pathlib.Path(tempfile.mkdtemp(dir=self.root)) / "deleted")
        return done.returncode

    def paths(self) -> list[str]:
        """PORT, or PORT:SERIAL for a path that shows a TLS key."""

        def describe(controller: pathlib.Path) -> str:
            port, key = re.findall(r"trsvcid=(\d+)", (controller / "address").read_text())[0], controller / "tls_key"
            return f"{port}:{key.read_text().strip().lstrip('0')}" if key.exists() else port

        return sorted(map(describe, self.root.glob("sys/class/nvme/*")))

    def lose_first_path(self) -> None:
        """Linux empties tls_key while a path reconnects."""
        self.write("sys/class/nvme/nvme0/state", "connecting")
        self.write("sys/class/nvme/nvme0/tls_key", "")

    def valid_keys(self) -> list[str]:
        return re.findall(r"(?m)^0*(\w+) I--Q", (self.root / "proc/keys").read_text())

    def arguments(self) -> str:
        """What the process list has shown of nvme-cli."""
        return (self.root / "arguments").read_text()


def unit(name: str) -> configparser.ConfigParser:
    parser = configparser.ConfigParser(interpolation=None)
    parser.read_string((HOSTS / name).read_text())
    return parser


class HostTest(unittest.TestCase):
    def host(self, linux: str = "7.2", nvme_cli: str = "2.16") -> Host:
        return Host(pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())), linux, nvme_cli)

    def tls_host(self, linux: str = "7.2", nvme_cli: str = "2.16") -> Host:
        host = self.host(linux, nvme_cli)
        host.set_tls_key(OLD_KEY)
        self.check_run(host, 0, ["4420:aa", "4421:aa"])
        return host

    def check_run(self, host: Host, status: int, paths: list[str]) -> None:
        """Runs the script as the unit does."""
        arguments = unit("lus-nvme-connect.service")["Service"]["ExecStart"].split()[1:]
        self.assertEqual((host.run(*arguments), host.paths()), (status, paths), host.said)


class TlsTest(HostTest):
    def test_a_repeated_run_changes_nothing_and_a_new_key_replaces_each_path(self) -> None:
        for linux, nvme_cli in (("6.12", "2.13"), ("7.2", "3.0")):
            with self.subTest(linux=linux, nvme_cli=nvme_cli):
                host = self.tls_host(linux, nvme_cli)
                self.assertEqual((host.run(), host.said, host.valid_keys()), (0, "", ["aa"]))
                host.set_tls_key(NEW_KEY)
                self.check_run(host, 0, ["4420:bb", "4421:bb"])
                self.assertEqual(host.valid_keys(), ["bb"])

    def test_the_old_key_stays_valid_until_a_path_that_is_down_has_been_replaced(self) -> None:
        host = self.tls_host()
        host.lose_first_path()
        host.set_errors({"4420": REFUSED})
        host.set_tls_key(NEW_KEY)
        self.check_run(host, TEMPORARY, ["4420:", "4421:bb"])
        self.assertEqual(host.valid_keys(), ["aa", "bb"])
        host.set_errors({})
        self.check_run(host, 0, ["4420:bb", "4421:bb"])
        self.assertEqual(host.valid_keys(), ["bb"])

    def test_a_path_that_reconnects_during_the_run_is_not_its_own_successor(self) -> None:
        host = self.tls_host()
        host.lose_first_path()
        host.write("during-connect", 'cd "$ROOT/sys/class/nvme/nvme0"; echo live >state; echo 000000aa >tls_key')
        host.set_errors({"4420": REFUSED})
        self.check_run(host, TEMPORARY, ["4420:aa", "4421:aa"])

    def test_a_key_that_is_saved_during_a_run_is_applied_by_that_run(self) -> None:
        host = self.tls_host()
        host.write("during-discovery", NEW_KEY)
        self.check_run(host, 0, ["4420:bb", "4421:bb"])

    def test_tlshd_starts_after_the_module_that_creates_its_keyring(self) -> None:
        self.assertEqual(dict(unit("tlshd-lus.conf")["Unit"]), dict.fromkeys(("wants", "after"), "modprobe@nvme_tcp.service"))


class RetryTest(HostTest):
    def test_the_unit_restarts_without_limit_but_only_after_a_temporary_failure(self) -> None:
        settings = unit("lus-nvme-connect.service")
        self.assertEqual(settings["Unit"]["StartLimitIntervalSec"], "0")
        self.assertEqual((settings["Service"]["Restart"], settings["Service"]["RestartPreventExitStatus"]), ("on-failure", "1 2"))

    def test_a_host_that_boots_first_gets_each_path_when_its_daemon_appears(self) -> None:
        host = self.host()
        host.set_errors(dict.fromkeys(PORTS, REFUSED))
        self.check_run(host, TEMPORARY, [])
        self.assertEqual(host.run(), 1, "the exit status without --service")
        host.set_errors({"4421": REFUSED})
        self.check_run(host, TEMPORARY, ["4420"])
        host.set_errors({})
        self.check_run(host, 0, ["4420", "4421"])

    def test_a_mistake_in_another_line_does_not_end_the_retries(self) -> None:
        host = self.host()
        host.write("etc/nvme/lus.conf", f"{NQN} 127.0.0.1\n{NQN}2")
        host.set_errors({"4421": REFUSED})
        self.check_run(host, TEMPORARY, ["4420"])
        host.set_errors({})
        self.check_run(host, 1, ["4420", "4421"])

    def test_a_retry_adds_no_path_while_all_paths_are_down(self) -> None:
        host = self.host()
        host.set_errors({"4421": REFUSED})
        self.check_run(host, TEMPORARY, ["4420"])
        host.write("sys/class/nvme/nvme0/state", "connecting")
        host.set_errors({"4420": REFUSED})
        self.check_run(host, TEMPORARY, ["4420"])
        self.assertIn("another site", host.said)

    def test_a_rejected_key_is_not_retried(self) -> None:
        host = self.host()
        host.set_errors({"4420": "Key was rejected by service"})
        self.check_run(host, 1, ["4421"])
        host = self.tls_host()
        host.set_tls_key(NEW_KEY)
        host.set_errors({"4420": "Input/output error"})
        self.check_run(host, 1, ["4420:aa", "4421:bb"])


class SecrecyTest(HostTest):
    def test_only_the_owner_can_read_key_files_and_the_keys_in_sysfs(self) -> None:
        host = self.host()
        files = [host.write(f"etc/nvme/{NQN}.keys", DHCHAP_KEY, 0o644), host.write(f"etc/nvme/{NQN}.tls", OLD_KEY, 0o640)]
        for _ in ("new paths", "existing paths"):
            self.check_run(host, 0, ["4420:aa", "4421:aa"])
            self.assertEqual(host.said.count("other users had access"), 2)
            secrets = [*files, *host.root.glob("sys/class/nvme/*/dhchap_*secret")]
            self.assertEqual([path.stat().st_mode & 0o777 for path in secrets], [0o600] * 6)
            for path in secrets:
                path.chmod(0o644)

    def test_the_udev_rule_hides_both_keys(self) -> None:
        (command,) = re.findall(r'(?m)^ACTION=="add.*SUBSYSTEM=="nvme".*RUN\+="(.*)"$', (HOSTS / "60-lus.rules").read_text())
        host = self.host()
        files = [host.write(f"nvme0/{name}", DHCHAP_KEY, 0o644) for name in ("dhchap_secret", "dhchap_ctrl_secret")]
        subprocess.run([word.replace("%S%p", str(host.root / "nvme0")) for word in command.split()], check=True)
        self.assertEqual([path.stat().st_mode & 0o777 for path in files], [0o600] * 2)

    def test_nvme_cli_3_gets_no_key_as_an_argument(self) -> None:
        self.assertNotIn(OLD_KEY, self.tls_host(nvme_cli="3.0").arguments())

    def test_a_retry_does_not_pass_the_key_to_nvme_cli_2_again(self) -> None:
        host = self.tls_host()
        (host.root / "arguments").unlink()
        self.check_run(host, 0, ["4420:aa", "4421:aa"])
        self.assertNotIn(OLD_KEY, host.arguments())
        host.write("proc/keys", "")
        self.check_run(host, 0, ["4420:aa", "4421:aa"])
        self.assertEqual(host.valid_keys(), ["aa"], "a key that has left the keyring is inserted again")
