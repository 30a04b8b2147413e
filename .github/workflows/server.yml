# Installs a cluster on the runner itself, as on a rented Ubuntu server. This workflow has never run.
name: Ubuntu server

on:
  schedule:
    - cron: "47 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run: { shell: bash }

jobs:
  install:
    strategy:
      fail-fast: false
      matrix:
        release: ["24.04", "26.04"]
    runs-on: ubuntu-${{ matrix.release }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
      - name: Build
        run: |
          make setup build-quick
          echo "$PWD/target/dist" >>"$GITHUB_PATH"
          mkdir server

      # Preflight refuses a host with another containerd or CNI network.
      - name: Turn Docker off
        run: |
          sudo systemctl disable --now docker.socket docker.service containerd.service
          sudo rm -rf /etc/cni/net.d /run/containerd
          sudo ip link delete docker0 || true
          sudo iptables --policy FORWARD ACCEPT

      - name: Let the runner log in to itself
        run: |
          sudo apt-get update
          sudo apt-get install --yes openssh-server
          sudo systemctl start ssh
          address=$(ip -json route get 192.0.2.1 | jq -r '.[0].prefsrc')
          echo "ADDRESS=$address" >>"$GITHUB_ENV"
          chmod go-w ~
          install -d -m 700 ~/.ssh
          ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
          install -m 600 ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys
          echo "$address $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >>~/.ssh/known_hosts

      - name: Install
        working-directory: server
        run: |
          castrum init "$USER@$ADDRESS"
          yq --inplace '.software = load("../tests/suites/server-vm/cluster.yaml").software | .sites[].host.packages = ["nfs-common"]' cluster.yaml
          castrum apply --yes
          castrum plan --detailed-exitcode

      - name: Check the app, the package, signals under AppArmor, and a backup
        working-directory: server
        run: |
          curl --fail --retry 10 --retry-all-errors --header 'Host: shop.test' "http://$ADDRESS/cgi-bin/answer" | grep -x 42
          test -x /sbin/mount.nfs
          castrum kubectl -- exec db-0 -- cat /proc/self/attr/current | grep -F '(enforce)'
          castrum kubectl -- exec db-0 -- sh -c "trap : HUP; kill -HUP \$\$ && pg_ctl reload"
          castrum backup create
          castrum backup verify

      - run: castrum destroy --yes
        working-directory: server
      - if: failure()
        run: sudo journalctl --boot --no-pager --lines=3000
