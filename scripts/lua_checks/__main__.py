import argparse

from . import behaviour, cost, expiry, shortcuts, withdrawals

parser = argparse.ArgumentParser(prog="scripts/test lua")
checks = ["behaviour", "shortcuts", "withdrawals", "expiry", "coverage", "cost"]
parser.add_argument("check", nargs="?", choices=checks, default="behaviour")
parser.add_argument("--seeds", type=int, default=300, help="how many, on each server")
parser.add_argument("--from", dest="first", type=int, default=0, help="the first seed")
parser.add_argument("--server", action="append", help="a program: Valkey, or Redis 7 or later")
options = parser.parse_args()
seeds = range(options.first, options.first + options.seeds)

servers = ["redis-server", "valkey-9"] if options.check == "behaviour" else ["redis-server"]
for program in options.server or servers:
    if options.check == "cost":
        cost.compare(program)
    elif options.check == "expiry":
        expiry.check(program)
    elif options.check == "shortcuts":
        shortcuts.compare(program, seeds)
    elif options.check == "withdrawals":
        withdrawals.compare(program, seeds)
    else:
        behaviour.compare(program, seeds, with_coverage=options.check == "coverage")
