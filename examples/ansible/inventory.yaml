all:
  vars:
    ansible_user: root # or a user who can run sudo
    ansible_become: true
    ansible_pipelining: true # keeps the tokens out of temporary files
    trust_domain: example.org
    token_ttl: 10m
    proxy_user: www-data
members:
  hosts:
    ca-1:
    ca-2:
    ca-3:
machines:
  hosts:
    api-1:
      label: role=api
      proxy_flags: --inbound :9443=127.0.0.1:8080
    web-1:
      label: role=web
      proxy_flags: --outbound 127.0.0.1:9000=api-1:9443,spiffe://{{ trust_domain }}/api --same-user
