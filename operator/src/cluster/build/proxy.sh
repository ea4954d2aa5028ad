# Runs HAProxy, and reloads it when its configuration or a certificate has changed. The first process of the container.
# Arguments: configuration, writable folder, name of the pod template, seconds that clients may stay after a stop signal, and
# the certificates with their keys. Kubernetes would make one dollar sign of two in a row.
source=$1 used=$2/used.cfg next=$2/next.cfg template=$3 drain=$4
shift 4

# HAProxy does not search domains.
CLUSTER_DOMAIN=$(sed -n 's/^search .* svc\.\([^ ]*\).*/\1/p' /etc/resolv.conf)
BIND=0.0.0.0
[ ! -e /proc/net/if_inet6 ] || BIND=::
export CLUSTER_DOMAIN BIND

# A file for another template may have other ports than this pod, which serves until its successor is ready.
wanted() {
  if [ ! -e "$used" ] || [ "$(sed -n 1p "$source")" = "# template $template" ]; then cat "$source"; else cat "$used"; fi
}
checksum() { wanted | cat - "$@" 2>&1 | cksum; }
accept() {
  wanted >"$next" && haproxy -c -f "$next" && mv "$next" "$used" && return
  echo "configuration or certificate refused, those in force stay"
  return 1
}
runs() { kill -0 "$1" 2>/dev/null; }

stop=
trap 'stop=1' USR1 TERM INT
tried=$(checksum "$@")
accept || [ -e "$used" ] || exit 1
haproxy -W -db -f "$used" &
master=$!

# In a container there is no parent. `covey local` is one, and may be killed.
seen=$tried
while [ -z "$stop" ] && runs "$master" && { [ "$PPID" = 0 ] || runs "$PPID"; }; do
  before=$seen
  seen=$(checksum "$@")
  # The same for a second: a certificate and its key may change one after the other.
  if [ "$seen" = "$before" ] && [ "$seen" != "$tried" ]; then
    tried=$seen
    accept && kill -USR2 "$master" && echo "configuration and certificates accepted, reloading"
  fi
  sleep 1
done

# No new clients, then none at all. The master ignores signals during a reload, so they are repeated.
while runs "$master"; do
  if [ "$drain" -gt 0 ]; then kill -USR1 "$master"; else kill -TERM "$master"; fi
  drain=$((drain - 1))
  sleep 1
done
wait "$master" || [ -n "$stop" ]
