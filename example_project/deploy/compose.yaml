# Three nodes of the message board on http://localhost:8001, :8002 and :8003.

x-node: &node
  build:
    context: ../..
    dockerfile: example_project/deploy/Dockerfile
  # LiteFS is a FUSE file system.
  devices: [/dev/fuse]
  cap_add: [SYS_ADMIN]
  security_opt: [apparmor=unconfined]
  stop_grace_period: 30s # longer than LITEFS["STOP_TIMEOUT"]
  restart: unless-stopped

x-environment: &environment
  SECRET_KEY: ${SECRET_KEY:?}
  LITEFS_SECRET: ${LITEFS_SECRET:?}
  LITEFS_NODES: >-
    {"web1": {"ADDRESS": "web1", "URL": "http://web1:8000", "PUBLIC_URL": "http://localhost:8001"},
     "web2": {"ADDRESS": "web2", "URL": "http://web2:8000", "PUBLIC_URL": "http://localhost:8002"},
     "web3": {"ADDRESS": "web3", "URL": "http://web3:8000", "PUBLIC_URL": "http://localhost:8003"}}

services:
  web1:
    <<: *node
    hostname: web1
    environment: {<<: *environment, NODE: web1}
    volumes: [web1:/var/lib/litefs]
    ports: ["8001:8000"]
  web2:
    <<: *node
    hostname: web2
    environment: {<<: *environment, NODE: web2}
    volumes: [web2:/var/lib/litefs]
    ports: ["8002:8000"]
  web3:
    <<: *node
    hostname: web3
    environment: {<<: *environment, NODE: web3}
    volumes: [web3:/var/lib/litefs]
    ports: ["8003:8000"]

volumes:
  web1:
  web2:
  web3:
