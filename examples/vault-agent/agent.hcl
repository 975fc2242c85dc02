vault {
  address = "https://vault.example.org:8200"
  ca_cert = "/etc/vault.d/ca.pem"
}

auto_auth {
  enable_reauth_on_new_credentials = true

  method "cert" {
    config = {
      ca_cert       = "/etc/vault.d/ca.pem"
      client_cert   = "/run/countersign-files-www-data/svid.pem"
      client_key    = "/run/countersign-files-www-data/svid.pem"
      reload        = true
      reload_period = "5s"
    }
  }

  sink "file" {
    config = { path = "/var/lib/web/vault-token" }
  }
}

template {
  destination = "/var/lib/web/db-password"
  perms       = "0600"
  contents    = "{{ with secret \"secret/shop/db\" }}{{ .Data.data.password }}{{ end }}"
}
