# A host moves its certbot from another ACME server, for which a second cluster stands in. TestMoveFromStepCA sets
# $CERTBOT.
machine old
domain=old.example member 'acme_server: {listen: ":9443", url: "https://old.example.org:9443"}'
one 'countersign bundle show --format pem >root_ca.crt'
one 'countersign acme account create shop --id spiffe://old.example/shop --dns shop.example.org'
certonly() { sed -n '/certbot certonly/,/--eab-kid/p' "$out"; }
from_old=$(certonly)

machine ca-1
member 'acme_server: {listen: ":9443", url: "https://ca-1.example.org:9443"}'
@page docs/migrate/from-step-ca.md
@one countersign bundle show
@one cat
@one countersign acme account create
from_new=$(certonly)

machine shop
one "mount -t tmpfs log /var/log && export PYTHONPATH=$CERTBOT PATH=$CERTBOT/bin:\$PATH"
one 'touch /etc/countersign/acme-reload.sh && cp root_ca.crt /etc/countersign/roots.pem'
live=/etc/letsencrypt/live/shop.example.org
verifies() { echo "openssl verify -trusted $1 -untrusted $live/chain.pem $live/cert.pem"; }
one "$from_old"
one "$(verifies both-roots.pem)"

one 'cp roots.pem /etc/countersign/roots.pem'
one "$from_new"
fails 2 "$(verifies roots.pem)" # certbot has kept the old certificate, as the page warns
one "$from_new --force-renewal"
@one openssl verify
one "$(verifies both-roots.pem)"

one 'REQUESTS_CA_BUNDLE=roots.pem certbot renew --force-renewal --no-random-sleep-on-renew'
one "$(verifies roots.pem)"
