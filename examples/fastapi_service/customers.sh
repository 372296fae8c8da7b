# Places orders until it is stopped, and cancels every third. It prints each order that the service has accepted.
call() { curl --silent --fail --max-time 5 --unix-socket http.sock "$@"; }

while sleep 0.2; do
    order=$(call localhost/orders -H 'Content-Type: application/json' -d '{"item": "pears"}' | tr -dc 0-9)
    [ -n "$order" ] || continue
    echo "accepted $order"
    [ $((order % 3)) -ne 0 ] || call -X DELETE "localhost/orders/$order"
done
