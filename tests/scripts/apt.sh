#!/bin/bash
# source apt.sh SUITE: points apt at that suite on $DEBIAN_MIRROR, whichever distribution this machine runs.
: "${DEBIAN_MIRROR:?no Debian mirror was found; run make with DEBIAN_MIRROR=URL}"

mkdir -p apt/lists/partial apt/none
export APT_CONFIG=$PWD/apt/apt.conf
echo "deb [arch=amd64 check-valid-until=no signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $DEBIAN_MIRROR $1 main" >apt/sources.list
cat >"$APT_CONFIG" <<CONFIG
Dir::Etc::SourceList "$PWD/apt/sources.list";
Dir::Etc::SourceParts "$PWD/apt/none";
Dir::Etc::PreferencesParts "$PWD/apt/none";
Dir::State "$PWD/apt";
Dir::State::status "/dev/null";
Dir::Cache "$PWD/apt";
APT::Sandbox::User "root";
CONFIG
apt-get update -qq --error-on=any
