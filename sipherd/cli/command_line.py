"""The `sipherd` subcommands: their arguments and implementations.

Scripts wait for some of these commands, so each imports its dependencies only when it runs.
"""

from __future__ import annotations

import sys
import time
from argparse import SUPPRESS, Action, ArgumentParser, HelpFormatter
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from proxy.errors import SipherdError
from sipherd.cli import quick_commands
from sipherd.cli.cdr_subcommands import CDR_SUBCOMMANDS
from sipherd.cli.cluster_subcommands import CLUSTER_SUBCOMMANDS
from sipherd.cli.rate_subcommands import RATE_SUBCOMMANDS
from sipherd.cli.setup_subcommands import SETUP_SUBCOMMANDS
from sipherd.cli.subcommands import CONFIG_ARGUMENT, Subcommand, add_subcommand, declare_argument
from sipherd.cli.table_arguments import TABLE_ARGUMENTS, read_table_file
from sipherd.cli.tenant_subcommands import TENANT_SUBCOMMANDS
from sipherd.cli.user_subcommands import (
    USER_SUBCOMMANDS,
    first_sql_url,
    load_config_with_sql,
    load_database_config,
    send_if_running,
)
from workers.control.subcommand_audit import AUDITED_SUBCOMMANDS, run_audited
from workers.settings.text_files import read_text
from workers.settings.toml_file import runtime_dir
from workers.system.progress import showing_progress

if TYPE_CHECKING:
    from workers.settings.sections import Config

_EXIT_USAGE: Final = 2  # same exit status as argparse
_HELP_WIDTH: Final = 78  # help width; querying the terminal needs a module that is slow to import
_LASTING_COMMANDS: Final = ("run", "demo", "reset-helper", "cluster agent")  # they show no progress
_COMMAND_GROUP_HELP: Final = {
    "table": "Inspect shared table files.",
    "db": "Manage databases and users.",
    "cdr": "Export CDRs, and process CDR files.",
    "cluster": "Set up and operate a pair of nodes with a virtual IP.",
    "user": "List, add, show and change customers' accounts.",
    "tenant": "List, add, show and change tenants, whose users inherit from them.",
}


COMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, COMMANDS)


_KEEPALIVED_ARGUMENT: Final = declare_argument(
    "--keepalived",
    type=Path,
    metavar="FILE",
    default="/etc/keepalived/keepalived.conf",
    help="keepalived's file (default: %(default)s)",
)
_NODE_ARGUMENT: Final = declare_argument(
    "--node", type=int, metavar="ID", help="this node's ID (default: the peer with a local address)"
)


class _PrintVersionAction(Action):
    """The argparse action for `--version`; ignores any arguments that follow."""

    def __call__(self, parser: ArgumentParser, *_: Any) -> None:
        """Print the version and installation directory, then exit."""
        from workers.system.version import INSTALLATION_DIRECTORY, VERSION

        print(f"sipherd {VERSION} in {INSTALLATION_DIRECTORY}")
        parser.exit()


def run_command(argv: list[str]) -> int | None:
    """Parse the command line, run the subcommand and return its exit status."""
    # a parser for one command is faster to build
    subcommands = [command for command in COMMANDS if [command.name] == argv[:1]]
    args, extra_args = _build_main_parser(subcommands or COMMANDS).parse_known_args(argv)
    values = vars(args)
    parser: ArgumentParser = values.pop("parser")
    handler: Callable[..., int | None] | None = values.pop("handler", None)
    if handler is None:
        parser.print_help(sys.stderr)
        return _EXIT_USAGE
    if "words" in values:
        if "--" in extra_args:
            extra_args.remove("--")
        values["words"] = extra_args
    elif "config" in values and (files := [word for word in extra_args if Path(word).is_file()]):
        print(f"sipherd: did you mean `{parser.prog} -c {files[0]}`?", file=sys.stderr)
        return _EXIT_USAGE
    elif extra_args:
        parser.error(f"unknown arguments: {' '.join(extra_args)}")
    name = parser.prog.removeprefix("sipherd ")
    with nullcontext() if name in _LASTING_COMMANDS or values.get("watch") else showing_progress(parser.prog):
        if name in AUDITED_SUBCOMMANDS:
            return run_audited(lambda: handler(**values), argv, values["config"])
        return handler(**values)


def _build_main_parser(commands: list[Subcommand]) -> ArgumentParser:
    main_parser = _make_parser(ArgumentParser, "A SIP registrar and stateful proxy.", prog="sipherd")
    main_parser.add_argument(
        "--version", action=_PrintVersionAction, nargs=0, default=SUPPRESS, help="print the version and exit"
    )
    groups = {"": main_parser.add_subparsers(title="commands", metavar="COMMAND")}
    for command in commands:
        group, _, name = command.name.rpartition(" ")
        if group not in groups:
            group_help = _COMMAND_GROUP_HELP[group]
            parser = _make_parser(groups[""].add_parser, group_help, name=group, help=group_help)
            groups[group] = parser.add_subparsers(title="commands", metavar="COMMAND")
        group_help = command.handler.__doc__ or ""
        summary = group_help.partition("\n")[0].partition(". ")[0].removesuffix(".")
        parser = _make_parser(groups[group].add_parser, group_help, name=name, help=f"{summary}.")
        parser.set_defaults(handler=command.handler)
        for names, options in command.arguments:
            parser.add_argument(*names, **options)
        if command.usage_of_unparsed_args:
            usage = parser.format_usage().partition(": ")[2].strip()
            parser.usage = f"{usage} {command.usage_of_unparsed_args}"
            parser.set_defaults(words=[])
    return main_parser


def _make_parser(parser_factory: Callable[..., ArgumentParser], description: str, **options: Any) -> ArgumentParser:
    formatter_class = partial(HelpFormatter, max_help_position=30, width=_HELP_WIDTH)
    parser = parser_factory(
        description=description, formatter_class=formatter_class, add_help=False, allow_abbrev=False, **options
    )
    parser.add_argument("--help", action="help", default=SUPPRESS, help="show this help and exit")
    parser.set_defaults(parser=parser)
    return parser


@register_subcommand("run", CONFIG_ARGUMENT)
def run_server(config: Path) -> None:
    """Run the server in the foreground."""
    quick_commands.run(config)


@register_subcommand("demo", declare_argument("--keep", action="store_true", help="keep running as a small provider"))
def show_failover(keep: bool) -> int:
    """Show a failover between two local nodes during calls. Exit status 1 if a call is lost."""
    from sipherd.demo.scenario import run_demo

    return run_demo(keep)


@register_subcommand("stop", CONFIG_ARGUMENT)
def stop(config: Path) -> int:
    """Stop the server and wait for it to exit. A frozen server is killed."""
    return quick_commands.stop(config)


@register_subcommand("reload", CONFIG_ARGUMENT)
def reload(config: Path) -> int:
    """Reload the configuration and the policy. Exit status 1 if the reload is rejected."""
    return quick_commands.reload(config)


@register_subcommand("console", CONFIG_ARGUMENT)
def print_console_link(config: Path) -> None:
    """Print a link that logs you in to the console with full access. It works once, within ten minutes."""
    from urllib.parse import urlsplit

    from workers.control.client import CONSOLE_LINK_METHOD, send_command

    response = send_command(runtime_dir(config), CONSOLE_LINK_METHOD, [])
    if "error" in response:
        raise SipherdError(response["error"]["message"])
    print(response["result"], flush=True)
    if (url := urlsplit(response["result"])).hostname == "127.0.0.1":
        print(f"From another machine, first run there: ssh -L {url.port}:{url.netloc} THIS-SERVER", file=sys.stderr)


@register_subcommand("upgrade", CONFIG_ARGUMENT)
def upgrade_in_place(config: Path) -> None:
    """Switch the running server to the installed version. Exit status 1 if it keeps the old one."""
    from workers.control.upgrade import upgrade_server

    upgrade_server(runtime_dir(config))
    print("upgraded")


@register_subcommand(
    "check",
    declare_argument(
        "--as", dest="destination", type=Path, metavar="PATH", help="check the file as if it were installed there"
    ),
    declare_argument(
        "--upgrade-steps",
        action="store_true",
        help="list the steps of an upgrade from 1.4, even if that has not run here",
    ),
    CONFIG_ARGUMENT,
)
def check_config_and_policy(config: Path, destination: Path | None = None, upgrade_steps: bool = False) -> None:
    """Check the configuration and the policy. Errors are printed, with exit status 1.

    If the server that last ran with them was 1.4, first list the steps of the upgrade.
    """
    from sipherd.upgrade_steps.last_version import needs_upgrade
    from workers.settings.file import load_server_config
    from workers.settings.toml_file import read_config_text

    if destination is None and config.parent.name.startswith("ansible-tmp-"):  # the copy that `validate` gets
        destination = quick_commands.DEFAULT_CONFIG_FILES[-1]
    text = read_config_text(config.absolute())
    config = destination or config
    if upgrade_steps or needs_upgrade(config):
        from sipherd.upgrade_steps.report import format_upgrade_steps

        print(*format_upgrade_steps(config, text), sep="\n")
    settings = load_server_config(config, text)
    from workers.policy.policy_check import check_policy

    script = check_policy(settings)
    print(f"{config}: no errors.")
    from workers.settings.config_warnings import (
        describe_policy,
        find_config_warnings,
        find_policy_warnings,
        without_ignored,
    )
    from workers.settings.file_access import unreadable_file_warnings
    from workers.settings.stir_warnings import find_signing_certificate_warnings
    from workers.system.kernel_sockets import is_local_address

    print(f"{config}: the policy is {describe_policy(settings)}.")
    all_warnings = [*find_config_warnings(settings, time.time()), *find_policy_warnings(settings, script)]
    all_warnings += find_signing_certificate_warnings(settings.stir, time.time())
    for warning in without_ignored(settings, all_warnings + unreadable_file_warnings(settings)):
        print(f"{config}: {warning}.")
    for host in settings.listen.hosts:
        if not is_local_address(host):
            print(f"{config}: the address {host} is currently not assigned to this host.")


COMMANDS.extend(SETUP_SUBCOMMANDS)


@register_subcommand(
    "explain",
    declare_argument("number", nargs="?", default="", metavar="NUMBER", help="the called number, USER@DOMAIN or URI"),
    declare_argument("--from", dest="caller", default="", metavar="USER", help="the caller: USER, USER@DOMAIN or URI"),
    declare_argument("--gateway", default="", metavar="NAME", help="simulate a call that comes from this gateway"),
    declare_argument("--source", default="", metavar="IP[:PORT]", help="the address that the call comes from"),
    declare_argument("--header", dest="headers", action="append", default=[], metavar="LINE", help="a further header"),
    declare_argument("--time", dest="when", default="", metavar="TIME", help="the time, such as 2030-12-24T18:00"),
    declare_argument("--policy", type=Path, metavar="FILE", help="a policy other than the running one"),
    declare_argument(
        "--replay", action="extend", nargs="+", default=[], metavar="FILE", help="CDR files; - is standard input"
    ),
    declare_argument("--encoding", metavar="NAME", help="their encoding, if not UTF-8 or UTF-16"),
    declare_argument(
        "--allow",
        action="append",
        choices=("tasks", "http", "sql", "sql-writes"),
        default=[],
        metavar="KIND",
        help="really run the policy's tasks, http, sql or sql-writes",
    ),
    declare_argument("--json", action="store_true", help="print JSON"),
    CONFIG_ARGUMENT,
)
def explain_routing(**arguments: Any) -> int:
    """Show how a call would be routed, or what a new policy would change. No SIP is sent.

    --replay routes past calls through the running and the new policy. Exit status 1 if they
    differ, or if a result is undetermined.
    """
    from sipherd.explain.command import ExplainOptions, run_explain

    options = ExplainOptions(**arguments)
    if error := options.find_usage_error():
        print(f"sipherd: {error}.", file=sys.stderr)
        return _EXIT_USAGE
    return run_explain(options)


@register_subcommand(
    "keygen",
    declare_argument(
        "file", nargs="?", type=Path, default="cluster.key", help="secret key file (default: %(default)s)"
    ),
    declare_argument("--node", metavar="ID", default="ID", help="this node's ID, used in the printed peer_keys line"),
)
def keygen(file: Path, node: str) -> None:
    """Generate a key pair for [cluster]. If the file exists, only print its public key."""
    from workers.clusterer import keys
    from workers.settings.cluster import read_cluster_secret_key

    if file.exists():
        public_key = keys.derive_public_key(read_cluster_secret_key(file))
        print(f"{file} already exists and was not changed.")
    else:
        public_key = keys.generate_key_pair(file)
        print(f"{file} contains the secret key: keep it on this node, as [cluster] key_file.")
    print(f"The public key is {public_key}")
    print("On every other node, in [cluster]:")
    print(f'peer_keys = {{ {node} = "{public_key}" }}')


@register_subcommand(
    "cluster init",
    declare_argument("addresses", nargs="*", metavar="ADDRESS", help="the permanent IP address of each node"),
    declare_argument("--virtual-ip", metavar="IP", help="the address for phones and carriers"),
    _NODE_ARGUMENT,
    declare_argument("--witness", metavar="URL", help="a Redis or Valkey server on a third machine: redis://HOST"),
    _KEEPALIVED_ARGUMENT,
    CONFIG_ARGUMENT,
)
def cluster_init(
    addresses: list[str], virtual_ip: str | None, node: int | None, witness: str | None, keepalived: Path, config: Path
) -> None:
    """Make this node the first of a cluster. Writes the key, the settings and keepalived's file.

    Without addresses, it keeps a configuration that you have written for all nodes, and adds the other files.
    """
    from sipherd.cluster_setup.first_node import complete_first_node, init_cluster

    if virtual_ip is not None and node is None:
        lines = init_cluster(config, addresses, virtual_ip, keepalived, witness)
    elif addresses or virtual_ip or witness:
        raise SipherdError("give --virtual-ip with the nodes' addresses, and without --node")
    else:
        lines = complete_first_node(config, node, keepalived)
    print(*lines, sep="\n")


@register_subcommand("cluster export", CONFIG_ARGUMENT)
def cluster_export(config: Path) -> None:
    """Write the configuration, the policy and the secret keys to standard output."""
    from sipherd.cluster_setup.joining import export_config

    if sys.stdout.isatty():
        raise SipherdError("the output has secret keys: pipe it into `sipherd cluster join` on the other node")
    export, notes = export_config(config)
    print(export)
    sys.stderr.writelines(f"{note}\n" for note in notes)


@register_subcommand(
    "cluster join",
    _NODE_ARGUMENT,
    _KEEPALIVED_ARGUMENT,
    CONFIG_ARGUMENT,
)
def cluster_join(node: int | None, keepalived: Path, config: Path) -> None:
    """Install or update the configuration from another node.

    Example: ssh NODE sipherd cluster export | sipherd cluster join
    """
    from sipherd.cluster_setup.joining import join_cluster

    print(*join_cluster(config, b"" if sys.stdin.isatty() else sys.stdin.buffer.read(), node, keepalived), sep="\n")


COMMANDS.extend(CLUSTER_SUBCOMMANDS)


@register_subcommand(
    "convert",
    declare_argument("script", type=Path, help="opensips.cfg or kamailio.cfg"),
    declare_argument(
        *("-o", "--output"),
        dest="directory",
        type=Path,
        metavar="FOLDER",
        default="converted",
        help="output directory (default: %(default)s)",
    ),
    declare_argument(
        *("-A", "--define"),
        dest="names",
        action="append",
        metavar="NAME[=VALUE]",
        default=[],
        help="define a preprocessor name, like Kamailio's -A",
    ),
    declare_argument(
        "--compare",
        metavar="PROGRAM",
        help="write no files: run test calls through kamailio or opensips and through sipherd, and compare the results",
    ),
)
def convert_routing_script(script: Path, directory: Path, names: list[str], compare: str | None) -> int:
    """Convert an OpenSIPS or Kamailio script to a policy and a configuration."""
    from sipherd.converter.command import run as convert_script

    return convert_script(script, directory, names, compare)


@register_subcommand("ctl", CONFIG_ARGUMENT, extra_usage_text="METHOD [VALUE ...]")
def ctl(config: Path, words: list[str]) -> int:
    """Send a management command to the running server.

    The result is a table on a terminal, otherwise JSON. `help` lists the methods, `help METHOD`
    explains one, and `help statistics` describes the statistics. Give parameters by position or as
    key=value.
    """
    if not words:
        print("sipherd: missing method: `sipherd ctl help` lists the methods.", file=sys.stderr)
        return _EXIT_USAGE
    return quick_commands.run_control_command(config, words[0], words[1:])


@register_subcommand(
    "health",
    CONFIG_ARGUMENT,
    declare_argument("--watch", action="store_true", help="keep running and print a line for each change"),
    declare_argument("--tag", help="with --watch: report on the virtual IP of this sharing tag only"),
    declare_argument("--priority", action="store_true", help="with --watch: also print the VRRP priority adjustment"),
)
def report_server_health(config: Path, watch: bool, tag: str | None, priority: bool) -> int:
    """Check the health of the server.

    Exit status 0: serving. 1: not serving. 2: able to serve, but impaired, not synchronised with the
    database or the cluster, or no node serves the virtual IP. 3: unknown. 4: impaired, and a healthier node should
    take over. With --watch also 5: healthy, but without a lease, so it must not have the virtual IP.
    """
    return quick_commands.print_health(config, watch, tag, priority)


@register_subcommand("reset-helper", CONFIG_ARGUMENT)
def serve_raw_sockets(config: Path) -> None:
    """Run the service that lets a pair reset the connections of phones behind NAT. It needs CAP_NET_RAW."""
    from workers.streams.takeover.raw_sockets import run_reset_helper

    run_reset_helper(config)


@register_subcommand("pid", CONFIG_ARGUMENT)
def show_supervisor_pid(config: Path) -> int:
    """Print the PID of the supervisor. Exit status 3 if no server is running."""
    return quick_commands.print_supervisor_pid(config)


@register_subcommand(
    "backup",
    declare_argument("archive", type=Path, help="the file to write, such as sipherd.tar.gz"),
    declare_argument(
        "--include", action="append", type=Path, default=[], metavar="FILE", help="a further file or directory"
    ),
    CONFIG_ARGUMENT,
)
def back_up_node(archive: Path, include: list[Path], config: Path) -> None:
    """Write the node's configuration and state to an archive. The server may be running."""
    from sipherd.backup.create import create_backup

    print(*create_backup(config, archive, include), sep="\n")


@register_subcommand(
    "restore",
    declare_argument("archive", type=Path, help="a file that `sipherd backup` has written"),
    declare_argument("--check", action="store_true", help="only verify the archive"),
    declare_argument("--first-node", action="store_true", help="also restore replicated data, which no peer has"),
    declare_argument(
        "--all-files", action="store_true", help="also restore files outside the configuration's directory"
    ),
    CONFIG_ARGUMENT,
)
def restore_node(archive: Path, check: bool, first_node: bool, all_files: bool, config: Path) -> None:
    """Restore a stopped node from an archive. Existing configuration and CDR files are kept."""
    from sipherd.backup.restore import restore_backup, verify_backup

    if check:
        print(verify_backup(archive))
    else:
        restore_backup(archive, config, print, first_node, all_files)


COMMANDS.extend(USER_SUBCOMMANDS)
COMMANDS.extend(TENANT_SUBCOMMANDS)


@register_subcommand("db create", CONFIG_ARGUMENT)
def db_create(config: Path) -> None:
    """Create missing tables in each database of [storage] urls."""
    from workers.settings.file_access import sandboxed_database_warnings
    from workers.settings.sandbox import Sandbox
    from workers.storage import setup
    from workers.system.systemd_units import SystemdUnits

    for warning in sandboxed_database_warnings(load_database_config(config), Sandbox(SystemdUnits())):
        print(f"sipherd: warning: {warning}.", file=sys.stderr)
    _change_each_schema(config, setup.create_tables)


@register_subcommand("db upgrade", CONFIG_ARGUMENT)
def db_upgrade(config: Path) -> None:
    """Add missing tables and columns, and update the table versions."""
    from workers.storage import setup

    _change_each_schema(config, setup.upgrade_tables)


@register_subcommand("db check", CONFIG_ARGUMENT)
def db_check(config: Path) -> None:
    """Report schema problems, invalid rows and differences from OpenSIPS' behaviour.

    Exit status 1 if anything is missing or invalid.
    """
    from workers.storage import setup
    from workers.storage.gateway_tables import describe_invalid_rows
    from workers.storage.opensips_differences import list_incompatibilities_with_opensips

    settings = load_database_config(config)
    for number, url in enumerate(settings.storage.urls):
        for line in setup.describe_schema(url):
            print(f"database {number}: {line}.")
    if _run_on_each_database(config, setup.check_database):
        raise SystemExit(1)
    faults = 0
    for url in settings.storage.sql_urls:
        number = settings.storage.urls.index(url)
        for line in describe_invalid_rows(url, settings):
            print(f"database {number}: {line}.")
            faults += 1
        for line in list_incompatibilities_with_opensips(url, settings):
            print(f"database {number}: differs from OpenSIPS: {line}.")
    if faults:
        raise SystemExit(1)


@register_subcommand(
    "db import",
    *TABLE_ARGUMENTS,
    declare_argument("--force", action="store_true", help="accept a public number that another tenant has"),
    CONFIG_ARGUMENT,
)
def db_import(dry_run: bool, force: bool, config: Path, **table: Any) -> None:
    """Add users and change passwords from a CSV file or a workbook.

    The columns are username, domain, and password or ha1. If any row is invalid, nothing changes.
    """
    from workers.provisioning import commands
    from workers.provisioning.user_csv import UserImport

    settings = load_config_with_sql(config)
    commands.import_csv(
        settings,
        send_if_running,
        read_table_file(**table),
        lambda file: UserImport(file, settings, force),
        dry_run,
    )


@register_subcommand(
    "db import-aliases",
    *TABLE_ARGUMENTS,
    declare_argument("--move", action="store_true", help="allow taking aliases from other users"),
    declare_argument("--force", action="store_true", help="accept a public number that another tenant has"),
    CONFIG_ARGUMENT,
)
def db_import_aliases(dry_run: bool, move: bool, force: bool, config: Path, **table: Any) -> None:
    """Add aliases, such as DIDs, from a CSV file or a workbook.

    The columns are alias and user. If any row is invalid, nothing changes.
    """
    from workers.provisioning import commands
    from workers.provisioning.alias_csv import AliasImport

    settings = load_config_with_sql(config)
    commands.import_csv(
        settings,
        send_if_running,
        read_table_file(**table),
        lambda file: AliasImport(file, settings, move, force),
        dry_run,
    )


@register_subcommand(
    "db import-routes",
    *TABLE_ARGUMENTS,
    declare_argument("--group", type=int, default=0, metavar="N", help="the routing group (default: %(default)s)"),
    CONFIG_ARGUMENT,
)
def db_import_routes(dry_run: bool, group: int, config: Path, **table: Any) -> None:
    """Replace the routing rules of a group by those in a CSV file or a workbook.

    The columns are prefix and gateways. If any row is invalid, nothing changes.
    """
    from workers.provisioning import commands

    settings = load_config_with_sql(config)
    commands.import_routes(settings, send_if_running, read_table_file(**table), group, dry_run)


COMMANDS.extend(RATE_SUBCOMMANDS)


@register_subcommand("db export", CONFIG_ARGUMENT)
def db_export(config: Path) -> None:
    """Write the users and their password hashes to standard output as CSV."""
    from workers.provisioning.user_export import export_users

    settings = load_database_config(config)
    export_users(first_sql_url(settings), settings, sys.stdout)


@register_subcommand("db rows", CONFIG_ARGUMENT)
def list_provisioned_rows(config: Path) -> None:
    """List users, domains, addresses and gateways as input for `db diff` on another node."""
    for line in _list_provisioned_rows(load_database_config(config)):
        print(line)


@register_subcommand(
    "db diff",
    declare_argument(
        "file", nargs="?", type=Path, help="output of `sipherd db rows` on the other node (default: stdin)"
    ),
    CONFIG_ARGUMENT,
)
def db_diff(file: Path | None, config: Path) -> None:
    """Compare the database with that of another node.

    Example: ssh NODE sipherd db rows | sipherd db diff. Exit status 1 if they differ.
    """
    from workers.storage import setup

    if file is None and sys.stdin.isatty():
        raise SipherdError(setup.DB_DIFF_USAGE_HINT)
    remote_listing = setup.parse_db_rows_command_output((read_text(file) if file else sys.stdin.read()).split("\n"))
    differences = setup.diff_record_listings(
        setup.parse_db_rows_command_output(_list_provisioned_rows(load_database_config(config))), remote_listing
    )
    for line in differences or ["no differences"]:
        print(f"{line}.")
    if differences:
        raise SystemExit(1)


def _list_provisioned_rows(config: Config) -> list[str]:
    """Return the output of `sipherd db rows`: the records of the provisioned tables, each with a checksum.

    The tables are those in `[cluster] provisioned` or, if that setting is empty, those that a
    cluster replicates by default.
    """
    from proxy.storage.provisioned import DEFAULT_REPLICATED_TABLES
    from workers.storage import setup

    url = first_sql_url(config)
    return setup.list_record_checksums(url, config.cluster.provisioned or DEFAULT_REPLICATED_TABLES)


def _change_each_schema(config: Path, change: Callable[[str], list[str]]) -> None:
    """Call `change` with the URL of each database, except those that are down and will get it by replication."""
    from workers.storage.setup import list_absent_replicas

    absent = list_absent_replicas(load_database_config(config).storage)
    _run_on_each_database(config, lambda url: ["skipped, because the server is down"] if url in absent else change(url))


def _run_on_each_database(config: Path, operation: Callable[[str], list[str]]) -> int:
    """Call `operation` with the URL of each database in `[storage] urls`, and print the messages that it returns.

    `config` is the path of the configuration file. Return the total number of messages.
    """
    message_count = 0
    for number, url in enumerate(load_database_config(config).storage.urls):
        messages = operation(url)
        for message in messages or ["nothing to do"]:
            print(f"database {number}: {message}.")
        message_count += len(messages)
    return message_count


COMMANDS.extend(CDR_SUBCOMMANDS)


@register_subcommand(
    "cdr replay",
    declare_argument("files", nargs="*", metavar="FILE", help="a CDR file, also compressed; - is standard input"),
    declare_argument("--encoding", metavar="NAME", help="the files' encoding, if not UTF-8 or UTF-16"),
    declare_argument("--forget-gaps", action="store_true", help="stop reporting gaps whose files are lost"),
    CONFIG_ARGUMENT,
)
def cdr_replay(files: list[str], encoding: str | None, forget_gaps: bool, config: Path) -> int:
    """Insert the calls of CDR files that acc and missed_calls lack.

    No call is inserted twice, and the server may be running. Exit status 1 if a part of a file is unreadable.
    """
    from sipherd.cli.cdr_replay import replay_files
    from workers.storage.setup import list_writable_database_urls

    if not files and not forget_gaps:
        print("sipherd: name the CDR files to replay.", file=sys.stderr)
        return _EXIT_USAGE
    settings = load_database_config(config)
    if not settings.storage.sql_urls:
        raise SipherdError("The CDR tables need an SQL database in [storage] urls.")
    storage = settings.storage
    urls = {f"database {storage.urls.index(url)}": url for url in list_writable_database_urls(storage)}
    return replay_files(files, encoding, urls, forget_gaps)


@register_subcommand(
    "table check",
    declare_argument("file", nargs="?", type=Path, help="table file (default: the location table)"),
    CONFIG_ARGUMENT,
)
def check_shared_table_file(file: Path | None, config: Path) -> None:
    """Check a shared-memory table file for corruption and print a summary. The default is the
    location table's file. Exit status 1 if it has errors.
    """
    from proxy.shm.repair import check_table_file as check_file
    from workers.tables.location import LOCATION_FILE

    if file is None:
        file = runtime_dir(config) / LOCATION_FILE
    report = check_file(str(file))
    for fault in report.errors:
        print(f"{file}: {fault}")
    summary = ", ".join(f"{value} {name}" for name, value in report.record_and_slot_counts_by_label().items())
    verdict = "no errors" if report.ok else f"{len(report.errors)} errors"
    print(f"{file}: {verdict}; {summary}{'; in use' if report.is_file_in_use else ''}.")
    if not report.ok:
        raise SystemExit(1)
