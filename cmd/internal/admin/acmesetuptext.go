package admin

// acmeSetupText is all that a host needs: trust, the first certificate, unattended renewal, and the reload. A block
// begins with "# " and the client's name, and has no empty line. TestACMEHosts (integration/suites/manual) runs them.
//
// No timer's script has the binding key, although lego 4 renews only with --eab. certbot and lego get their roots from
// those scripts, because neither stores them. With the system's roots, certbot can still renew those of other CAs.
//
// Without --filename, lego 4 saves a renewed certificate under its common name, where no server looks for it.
//
// Caddy stores an account under its address, so each key gets its own. With a stored account that no longer exists,
// Caddy would use up the new key, and then discard the account that it has made with it.
const acmeSetupText = `
Save the HMAC key now, because it is not shown again. The rest of this output sets up common ACME clients.
First, save the trusted roots:
  countersign bundle show --format pem > roots.pem
Copy that file to the host that needs a certificate. There, as root, run the block "Every host" below.
Then follow the block for your client, and skip the others. cert-manager needs only its own block.
{NOTE}
# Every host: timers, current roots, and the servers that load a new certificate
install -D -m 644 roots.pem /etc/countersign/roots.pem
cat >/etc/systemd/system/countersign-acme@.service <<EOF
[Service]
Type=oneshot
User=root
Environment="PATH=$PATH:/root/.acme.sh"
ExecStart=/bin/sh -e /etc/countersign/acme-%i.sh
TimeoutStartSec=30min
EOF
cat >/etc/systemd/system/countersign-acme@.timer <<'EOF'
[Timer]
OnActiveSec={OFTEN}
OnUnitInactiveSec={EVERY}
AccuracySec=1s
[Install]
WantedBy=timers.target
EOF
cat >/etc/countersign/acme-roots.sh <<'EOF'
cd /etc/countersign && umask 022
curl -fsS --cacert roots.pem -o roots.new {PORT}/roots.pem
cat roots.new /etc/ssl/certs/ca-*.crt >all-roots.new
mv all-roots.new all-roots.pem
if cmp -s roots.new roots.pem && ! [ -e reload-due ]; then exit; fi
touch reload-due && mv roots.new roots.pem
for s in caddy traefik; do ! systemctl -q is-active $s || systemctl reload-or-restart $s; done
sh -e acme-reload.sh
rm reload-due
EOF
cat >/etc/countersign/acme-reload.sh <<'EOF'
for s in nginx apache2 httpd haproxy; do ! systemctl -q is-active $s || systemctl reload $s; done
EOF
systemctl daemon-reload
systemctl enable --now countersign-acme@roots.timer
systemctl start countersign-acme@roots

# certbot, with the files in /etc/letsencrypt/live/{NAME}
REQUESTS_CA_BUNDLE=/etc/countersign/{TRUST} certbot certonly -n --agree-tos --register-unsafely-without-email \
  --server {DIRECTORY} {CERTBOT} {NAME_FLAG} {NAME} \
  --deploy-hook 'sh /etc/countersign/acme-reload.sh' \
  --eab-kid {KEY_ID} --eab-hmac-key {HMAC}
cat >/etc/countersign/acme-certbot.sh <<'EOF'
REQUESTS_CA_BUNDLE=/etc/countersign/all-roots.pem certbot renew -q --no-random-sleep-on-renew
EOF
install -D -m 644 /dev/stdin /etc/systemd/system/certbot.service.d/countersign.conf <<'EOF'
[Service]
Environment=REQUESTS_CA_BUNDLE=/etc/countersign/all-roots.pem
EOF
systemctl daemon-reload
systemctl enable --now countersign-acme@certbot.timer

# lego 4, with the files in /var/lib/lego/{ACCOUNT}/certificates
LEGO_CA_CERTIFICATES=/etc/countersign/roots.pem lego --path /var/lib/lego/{ACCOUNT} --email {EMAIL} \
  --server {DIRECTORY} {LEGO} -d {NAME} \
  --accept-tos --eab --kid {KEY_ID} --hmac {HMAC} \
  run --run-hook 'sh /etc/countersign/acme-reload.sh'
cat >/etc/countersign/acme-lego-{ACCOUNT}.sh <<'EOF'
LEGO_CA_CERTIFICATES=/etc/countersign/roots.pem lego --path /var/lib/lego/{ACCOUNT} --email {EMAIL} \
  --server {DIRECTORY} {LEGO} -d {NAME} --filename {NAME} \
  --eab renew --days {DAYS} --no-random-sleep --renew-hook 'sh /etc/countersign/acme-reload.sh'
EOF
systemctl enable --now countersign-acme@lego-{ACCOUNT}.timer

# lego 5, with the files in /var/lib/lego/{ACCOUNT}/certificates
cat >/etc/countersign/acme-lego-{ACCOUNT}.sh <<'EOF'
LEGO_CA_CERTIFICATES=/etc/countersign/roots.pem lego run --path /var/lib/lego/{ACCOUNT} --email {EMAIL} \
  --server {DIRECTORY} {LEGO} -d {NAME} \
  --accept-tos --no-random-sleep --deploy-hook 'sh /etc/countersign/acme-reload.sh' "$@"
EOF
sh /etc/countersign/acme-lego-{ACCOUNT}.sh --eab --eab.kid {KEY_ID} --eab.hmac {HMAC}
systemctl enable --now countersign-acme@lego-{ACCOUNT}.timer

# acme.sh, with the files in /var/lib/acme.sh/{ACCOUNT}/{NAME}_ecc
mkdir -p /var/lib/acme.sh
acme.sh --config-home /var/lib/acme.sh/{ACCOUNT} --ca-bundle /etc/countersign/{TRUST} --register-account \
  --server {DIRECTORY} --eab-kid {KEY_ID} --eab-hmac-key {HMAC}
acme.sh --config-home /var/lib/acme.sh/{ACCOUNT} --ca-bundle /etc/countersign/{TRUST} --issue \
  --server {DIRECTORY} {ACME_SH} -d {NAME} \
  --days 1 --reloadcmd 'sh /etc/countersign/acme-reload.sh'
cat >/etc/countersign/acme-acme.sh-{ACCOUNT}.sh <<'EOF'
acme.sh --config-home /var/lib/acme.sh/{ACCOUNT} --cron
EOF
systemctl enable --now countersign-acme@acme.sh-{ACCOUNT}.timer

# Apache with mod_md, as Debian and Ubuntu lay it out
install -m 600 /dev/stdin /etc/apache2/sites-available/{NAME}.conf <<'EOF'
MDCertificateAuthority {DIRECTORY}
MDCACertificateFile /etc/countersign/roots.pem
MDExternalAccountBinding {KEY_ID} {HMAC}
MDCertificateAgreement accepted
MDContactEmail {EMAIL}
MDRenewWindow 50%
MDCheckInterval {EVERY}
MDomain {NAME}
<VirtualHost *:443>
  ServerName {NAME}
  SSLEngine on
  Protocols http/1.1 acme-tls/1
</VirtualHost>
EOF
cat >/etc/countersign/acme-apache.sh <<'EOF'
if ls /etc/apache2/md/staging/*/pubcert*.pem >/dev/null 2>&1; then systemctl reload apache2; fi
EOF
a2enmod -q ssl md && a2ensite -q {NAME} && systemctl restart apache2
timeout 120 sh -c 'until ls /etc/apache2/md/*/{NAME}/pubcert*.pem; do sleep 1; done 2>/dev/null'
systemctl enable --now countersign-acme@apache.timer
systemctl start countersign-acme@apache

# Caddy: put this into the Caddyfile, with the first part at the top, and reload Caddy
{
  acme_ca {DIRECTORY}
  email {KEY_EMAIL}
  acme_ca_root /etc/countersign/roots.pem
  acme_eab {
    key_id {KEY_ID}
    mac_key {HMAC}
  }
  renew_interval {OFTEN}
}
{NAME} {
  respond "ok"
}

# Traefik: put this into traefik.yml, and restart Traefik. Each router on websecure gets a certificate for its Host
entryPoints:
  web: {address: ":80"}
  websecure: {address: ":443", http: {tls: {certResolver: countersign}}}
certificatesResolvers:
  countersign:
    acme:
      caServer: {DIRECTORY}
      caCertificates: [/etc/countersign/roots.pem]
      eab: {kid: {KEY_ID}, hmacEncoded: {HMAC}}
      email: {EMAIL}
      storage: /etc/traefik/countersign.json
      keyType: EC256
      certificatesDuration: {HOURS}
      {TRAEFIK}

# cert-manager: pods mount the Secret {ACCOUNT}-tls. Apply this again with each new roots.pem
kubectl create secret generic {ACCOUNT}-eab --from-literal=key={HMAC}
kubectl apply -f - <<EOF
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: {ACCOUNT}}
spec:
  acme:
    server: {DIRECTORY}
    caBundle: $(base64 < roots.pem | tr -d '\n')
    privateKeySecretRef: {name: {ACCOUNT}-account}
    externalAccountBinding:
      keyID: {KEY_ID}
      keySecretRef: {name: {ACCOUNT}-eab, key: key}
    solvers: [{{SOLVER}}]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: {ACCOUNT}}
spec: {secretName: {ACCOUNT}-tls, issuerRef: {name: {ACCOUNT}}, {NAME_FIELD}: ["{NAME}"]}
EOF
`
