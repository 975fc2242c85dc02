# lego submits the certificate request of a device. TestDeviceCSR sets $LEGO.
ln -s "$LEGO" "$WORK/bin/lego"
machine ca
member 'acme_server: {listen: ":9443", url: "https://ca.example.org:9443"}'
request() { # the subject
  one "openssl req -new -newkey rsa:2048 -nodes -keyout printer.key -subj $1 -out printer.csr"
}
issued=printer/certificates/printer.example.org.crt
request /O=Maker/CN=printer.example.org

@page docs/identities/device-csr.md
@one countersign acme account create
fill KEY-ID "$(found 'Key ID: +\K\S+')"
fill HMAC-KEY "$(found 'HMAC key: +\K\S+')"
@one countersign bundle show
@one LEGO_CA_CERTIFICATES=
one "openssl verify -trusted roots.pem -untrusted $issued -verify_hostname printer.example.org $issued"
one "cmp <(openssl x509 -in $issued -noout -pubkey) <(openssl pkey -in printer.key -pubout)"
one "openssl x509 -in $issued -noout -checkend $((6 * 86400)) -ext subjectAltName"
says URI:spiffe://example.org/printer

cp $issued first.crt
@one LEGO_CA_CERTIFICATES=
fails 1 "cmp first.crt $issued"

request /CN=bank.example.org
fails 1 'LEGO_CA_CERTIFICATES=roots.pem lego --path printer --email ops@example.org --csr printer.csr --http --eab \
  --server https://ca.example.org:9443/acme/directory run'
says rejectedIdentifier
