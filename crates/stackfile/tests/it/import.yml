services:
  traefik:
    image: traefik:3
    command: [--entryPoints.tls.address=:443, --entrypoints.vpn.address=:8443]
    ports: ["443:443"]
    labels:
      traefik.http.middlewares.safe.chain.middlewares: head,zip
      traefik.http.middlewares.zip.compress: true
      traefik.http.middlewares.head.headers.stsSeconds: 600
      traefik.http.middlewares.head.headers.customResponseHeaders.Server: ""
  web:
    image: web:1
    deploy:
      labels:
        - traefik.http.routers.plain.rule=Host(`shop.test`)
        - traefik.http.routers.plain.entrypoints=web
        - traefik.http.routers.plain.middlewares=to-https@file
        - traefik.http.routers.web.rule=Host(`shop.test`) || Host(`www.shop.test`)
        - traefik.http.routers.web.entrypoints=tls
        - traefik.http.routers.web.middlewares=safe@docker,www
        - traefik.http.middlewares.www.redirectregex.regex=^https://www\.(.*)
        - traefik.http.middlewares.www.redirectregex.replacement=https://$${1}
        - traefik.http.routers.api.rule=Host(`shop.test`) && PathPrefix(`/api/`)
        - traefik.http.routers.api.priority=99
        - traefik.http.routers.api.tls=true
        - traefik.http.routers.api.middlewares=login,strip,slow,unlimited
        - traefik.http.middlewares.unlimited.ratelimit.average=0
        - traefik.http.middlewares.strip.stripprefix.prefixes=/api
        - traefik.http.middlewares.slow.ratelimit.average=5
        - traefik.http.middlewares.login.forwardauth.address=http://login:9091/verify
        - traefik.http.services.web.loadbalancer.server.port=8080
  login:
    image: login:1
    labels: {traefik.port: 9091, traefik.frontend.rule: "Host:login.test", traefik.frontend.auth.basic: "ann:$$2y$$hash"}
  db:
    image: db:1
    expose: [5432]
    labels:
      traefik.tcp.routers.db.rule: HostSNI(`db.test`)
      traefik.tcp.routers.db.tls.passthrough: true
  wiki:
    image: wiki:1
    expose: [80]
    labels:
      traefik.http.routers.wiki.rule: Host(`wiki.test`)
      traefik.http.routers.edit.rule: Host(`wiki.test`) && PathPrefix(`/edit`) && Method(`POST`)
      traefik.http.routers.edit.middlewares: staff@file
      traefik.http.routers.vpn.rule: Host(`private.test`)
      traefik.http.routers.vpn.entrypoints: vpn
      traefik.http.routers.bad.rule: Host(`a b`)
  blog:
    image: blog:1
    labels:
      caddy_0: blog.test, http://blog.lan
      caddy_0.handle_path: /posts/*
      caddy_0.handle_path.0_reverse_proxy: "{{upstreams 2368}}"
      caddy_1: files.test
      caddy_1.file_server: browse
  cloud:
    image: cloud:1
    environment: {VIRTUAL_HOST: "cloud.test,cloud.lan", LETSENCRYPT_HOST: cloud.test, VIRTUAL_PORT: 8000}
