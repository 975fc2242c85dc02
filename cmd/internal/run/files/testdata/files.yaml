version: 1
health: 127.0.0.1:8082
folders:
  - path: /run/web
    hint: web
    owner: 1234
    files:
      - name: key.pem
        holds: [key, chain]
        mode: 0640
      - {name: token, format: jwt, audience: [reports], mode: 440}
    reload:
      - signal: HUP
        pid_file: /run/web.pid
      - command: [systemctl, reload, web]
        timeout: 5s
