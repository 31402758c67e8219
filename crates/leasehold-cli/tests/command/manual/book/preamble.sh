# Set-up and helpers for the pages' commands. Runs as root of fresh namespaces, on a host named vm. $FOLDER is
# a temporary directory that contains $HOME.
hostname vm
ip link set lo up
mkdir -p "$HOME" "$FOLDER/etc" "$FOLDER/servers"
cd "$HOME" || exit 1
# There is no DNS: only these names resolve.
cat >"$FOLDER/etc/hosts" <<'END'
127.0.0.1 localhost vm
127.0.1.1 redis-node-0.redis-headless.default.svc.cluster.local redis-node-0.redis-headless
127.0.1.2 redis-node-1.redis-headless.default.svc.cluster.local redis-node-1.redis-headless
127.0.1.3 redis-node-2.redis-headless.default.svc.cluster.local redis-node-2.redis-headless
END
echo 'hosts: files' >"$FOLDER/etc/nsswitch.conf"
mount --bind "$FOLDER/etc/hosts" /etc/hosts
mount --bind "$FOLDER/etc/nsswitch.conf" /etc/nsswitch.conf
[ ! -d /etc/leasehold ] || mount -t tmpfs none /etc/leasehold || exit

# held NAME [OPTION...]: holds a lock in the background.
held() {
  leasehold hold "$@" >/dev/null 2>&1 &
  leasehold wait "$1" --held-by vm -w 20s
}

# program NAME TEXT: creates a shell script in the current directory.
program() {
  printf '#!/bin/sh\n%s\n' "$2" >"$1"
  chmod +x "$1"
}

# token_of NAME: prints the holder's token.
token_of() {
  leasehold show --json "$1" | sed 's/.*"token":\([0-9]*\).*/\1/'
}

# Waits out the last minute of the day in UTC and Berlin, so that a daily example does not span two days.
not_at_midnight() {
  while [ "$(date -u +%H%M)" = 2359 ] || [ "$(TZ=CET-1CEST,M3.5.0,M10.5.0/3 date +%H%M)" = 2359 ]; do sleep 1; done
}

# The same for the guides' job, whose tick is at 03:00 in Berlin.
not_at_three() {
  while [ "$(TZ=CET-1CEST,M3.5.0,M10.5.0/3 date -d '1 minute' +%H%M)" = 0300 ]; do sleep 1; done
}

# redis_at ADDRESS PORT [OPTION...]: starts a server and waits for it. Unless FRESH is set, a new server is past its
# default grace period.
redis_at() {
  local address=$1 port=$2
  local is_fresh=${FRESH-}
  mkdir "$FOLDER/servers/$address-$port" 2>/dev/null || is_fresh=1
  (cd "$FOLDER/servers/$address-$port" && exec redis-server --bind "$address" --port "$port" --save '' "${@:3}" >log 2>&1) &
  until redis-cli -h "$address" -p "$port" ping 2>&1 | grep -q 'PONG\|NOAUTH'; do
    kill -0 $! || { cat "$FOLDER/servers/$address-$port/log" >&2; exit 1; }
    sleep 0.05
  done
  [ -z "$is_fresh" ] || return 0
  end_default_grace -h "$address" -p "$port"
}

# end_default_grace OPTION...: records that on the master that redis-cli reaches with these options.
end_default_grace() {
  local id
  id=$(redis-cli "$@" info server | tr -d '\r' | sed -n 's/^run_id://p')
  redis-cli "$@" set leasehold:restart "$id-0-master" >/dev/null
}

# Starts the imitation of a rented Redis at 127.0.0.1:6379.
rented_redis() {
  local arguments
  mapfile -t arguments <"$FOLDER/rented"
  redis_at 127.0.0.1 6379 "${arguments[@]}"
}

# sentinel_at ADDRESS LINE...: starts a sentinel with this configuration.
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

# Simulates the three pods of a Redis chart with Sentinel, all with one password.
kubernetes() {
  local number name replica
  for number in 0 1 2; do
    name=redis-node-$number.redis-headless.default.svc.cluster.local
    replica=()
    [ "$number" = 0 ] || replica=(--replicaof redis-node-0.redis-headless.default.svc.cluster.local 6379)
    FRESH=1 redis_at "127.0.1.$((number + 1))" 6379 --requirepass s3cret --masterauth s3cret --replica-announce-ip "$name" \
      --appendonly yes --repl-diskless-sync-delay 0 --repl-ping-replica-period 1 --min-replicas-to-write 1 --min-replicas-max-lag 3 "${replica[@]}"
  done
  for number in 0 1 2; do
    name=redis-node-$number.redis-headless.default.svc.cluster.local
    sentinel_at "127.0.1.$((number + 1))" 'sentinel resolve-hostnames yes' 'sentinel announce-hostnames yes' \
      "sentinel announce-ip $name" 'sentinel monitor mymaster redis-node-0.redis-headless.default.svc.cluster.local 6379 2' \
      'sentinel auth-pass mymaster s3cret' 'sentinel down-after-milliseconds mymaster 5000' 'requirepass s3cret' 'sentinel sentinel-pass s3cret'
  done
  for number in 1 2 3; do
    until redis-cli -h "127.0.1.$number" -p 26379 --no-auth-warning -a s3cret sentinel master mymaster |
      tr '\n' ' ' | grep -q 'num-slaves 2 num-other-sentinels 2'; do sleep 0.1; done
  done
  end_default_grace -h 127.0.1.1 --no-auth-warning -a s3cret
}

# Freezes the server at 127.0.0.1 until resume_redis.
pause_redis() {
  redis_pid=$(redis-cli -h 127.0.0.1 info server 2>/dev/null | tr -d '\r' | sed -n 's/^process_id://p')
  echo "$redis_pid" >"$FOLDER/stopped"
  kill -STOP "$redis_pid"
}
resume_redis() {
  kill -CONT "$(cat "$FOLDER/stopped")"
}
