# What the pages of docs/ find before their first command: a machine of their own, named vm, with a loopback and nothing else.
# Read by a shell that tests/book/play.rs starts in namespaces of its own, as root of them; $FOLDER is empty, $HOME a folder in it.
hostname vm
ip link set lo up
mkdir -p "$HOME" "$FOLDER/etc" "$FOLDER/servers"
cd "$HOME" || exit 1
# No server of names is there: what these two files do not say does not exist.
cat >"$FOLDER/etc/hosts" <<'END'
127.0.0.1 localhost vm
127.0.1.1 redis-node-0.redis-headless.default.svc.cluster.local redis-node-0.redis-headless redis redis-master
127.0.1.2 redis-node-1.redis-headless.default.svc.cluster.local redis-node-1.redis-headless redis-replicas
127.0.1.3 redis-node-2.redis-headless.default.svc.cluster.local redis-node-2.redis-headless
END
echo 'hosts: files' >"$FOLDER/etc/nsswitch.conf"
mount --bind "$FOLDER/etc/hosts" /etc/hosts
mount --bind "$FOLDER/etc/nsswitch.conf" /etc/nsswitch.conf

# held NAME [OPTION...]: somebody holds that lock from now on; freed NAME: not any more.
declare -A holders
held() {
  leasehold hold "$@" >/dev/null 2>&1 &
  holders[$1]=$!
  leasehold wait "$1" --held-by vm -w 20s
}
freed() {
  kill "${holders[$1]}"
  wait "${holders[$1]}"
}

# program NAME TEXT: a shell script of that name in the current folder.
program() {
  printf '#!/bin/sh\n%s\n' "$2" >"$1"
  chmod +x "$1"
}

# token_of NAME: of its holder.
token_of() {
  leasehold show --json "$1" | sed 's/.*"token":\([0-9]*\).*/\1/'
}

# not_at_midnight: the day has at least a minute left, in UTC and in Berlin; what is played once for each day would else be played in two.
not_at_midnight() {
  while [ "$(date -u +%H%M)" = 2359 ] || [ "$(TZ=CET-1CEST,M3.5.0,M10.5.0/3 date +%H%M)" = 2359 ]; do sleep 1; done
}

# redis_at ADDRESS PORT [OPTION...]: a server that answers there.
redis_at() {
  local address=$1 port=$2
  mkdir -p "$FOLDER/servers/$address-$port"
  (cd "$FOLDER/servers/$address-$port" && exec redis-server --bind "$address" --port "$port" --save '' "${@:3}" >log 2>&1) &
  until redis-cli -h "$address" -p "$port" ping 2>&1 | grep -q 'PONG\|NOAUTH'; do
    kill -0 $! || { cat "$FOLDER/servers/$address-$port/log" >&2; exit 1; }
    sleep 0.05
  done
}

# sentinel_at ADDRESS LINE...: a sentinel with these lines of configuration.
sentinel_at() {
  local folder=$FOLDER/servers/$1-26379
  mkdir -p "$folder"
  printf '%s\n' "${@:2}" >"$folder/sentinel.conf"
  (cd "$folder" && exec redis-server sentinel.conf --sentinel --bind "$1" --port 26379 >log 2>&1) &
  until redis-cli -h "$1" -p 26379 ping 2>&1 | grep -q 'PONG\|NOAUTH'; do
    kill -0 $! || { cat "$folder/log" >&2; exit 1; }
    sleep 0.05
  done
}

# kubernetes: three pods as a chart of Redis with Sentinel makes them, with their names, and one password for servers and sentinels.
kubernetes() {
  local number name replica
  for number in 0 1 2; do
    name=redis-node-$number.redis-headless.default.svc.cluster.local
    replica=()
    [ "$number" = 0 ] || replica=(--replicaof redis-node-0.redis-headless.default.svc.cluster.local 6379)
    redis_at "127.0.1.$((number + 1))" 6379 --requirepass s3cret --masterauth s3cret --replica-announce-ip "$name" \
      --appendonly yes --repl-diskless-sync-delay 0 --repl-ping-replica-period 1 --min-replicas-to-write 1 "${replica[@]}"
  done
  for number in 0 1 2; do
    name=redis-node-$number.redis-headless.default.svc.cluster.local
    sentinel_at "127.0.1.$((number + 1))" 'sentinel resolve-hostnames yes' 'sentinel announce-hostnames yes' \
      "sentinel announce-ip $name" 'sentinel monitor mymaster redis-node-0.redis-headless.default.svc.cluster.local 6379 2' \
      'sentinel auth-pass mymaster s3cret' 'sentinel down-after-milliseconds mymaster 30000' 'requirepass s3cret' 'sentinel sentinel-pass s3cret'
  done
  for number in 1 2 3; do
    until redis-cli -h "127.0.1.$number" -p 26379 --no-auth-warning -a s3cret sentinel master mymaster |
      tr '\n' ' ' | grep -q 'num-slaves 2 num-other-sentinels 2'; do sleep 0.1; done
  done
}

# outside: the names of the cluster mean nothing any more, and pods cannot be reached by their addresses, as on a desk.
outside() {
  echo '127.0.0.1 localhost vm' >"$FOLDER/etc/hosts"
  ip route replace 10.244.0.0/16 dev lo
}

# sentinel_forwarded: as `kubectl port-forward svc/redis 26379` does it, one of the sentinels at 127.0.0.1.
sentinel_forwarded() {
  forward 127.0.0.1 26379 127.0.1.1
}

# addresses_forwarded: a sentinel at 127.0.0.2 that knows its master by the address of a pod, 10.244.1.7, which nobody outside reaches.
addresses_forwarded() {
  ip address add 10.244.1.7/32 dev lo
  redis_at 10.244.1.7 6379 --requirepass s3cret
  sentinel_at 127.0.0.2 'sentinel monitor mymaster 10.244.1.7 6379 1' 'sentinel auth-pass mymaster s3cret' 'requirepass s3cret'
  until redis-cli -h 127.0.0.2 -p 26379 --no-auth-warning -a s3cret sentinel ckquorum mymaster | grep -q '^OK'; do sleep 0.1; done
  ip address del 10.244.1.7/32 dev lo
}

# forwarded_master: the master of kubernetes at 127.0.0.1.
forwarded_master() {
  forward 127.0.0.1 6379 127.0.1.1
}

# forward ADDRESS PORT TO: what comes to ADDRESS goes on to TO, at the same port.
forward() {
  python3 - "$@" <<'END' &
import asyncio, sys

at, port, to = sys.argv[1], int(sys.argv[2]), sys.argv[3]

async def copy(source, sink):
    while data := await source.read(65536):
        sink.write(data)
        await sink.drain()
    sink.close()

async def serve(source, sink):
    there_source, there_sink = await asyncio.open_connection(to, port)
    await asyncio.gather(copy(source, there_sink), copy(there_source, sink), return_exceptions=True)

async def main():
    async with await asyncio.start_server(serve, at, port) as server:
        await server.serve_forever()

asyncio.run(main())
END
  until redis-cli -h "$1" -p "$2" ping 2>&1 | grep -q 'PONG\|NOAUTH'; do
    kill -0 $! || exit 1
    sleep 0.05
  done
}

# redis_stops, redis_goes_on: the server at 127.0.0.1 does nothing for a while, as if its disk hung.
redis_stops() {
  redis_pid=$(redis-cli -h 127.0.0.1 info server 2>/dev/null | tr -d '\r' | sed -n 's/^process_id://p')
  echo "$redis_pid" >"$FOLDER/stopped"
  kill -STOP "$redis_pid"
}
redis_goes_on() {
  kill -CONT "$(cat "$FOLDER/stopped")"
}

# consul_at ADDRESS: an agent that is a server, too.
consul_at() {
  mkdir -p "$FOLDER/servers/consul"
  (cd "$FOLDER/servers/consul" && exec consul agent -dev -bind "$1" -client "$1" >log 2>&1) &
  until consul kv put -http-addr="$1:8500" there yes; do
    kill -0 $! || { cat "$FOLDER/servers/consul/log" >&2; exit 1; }
    sleep 0.1
  done
}
