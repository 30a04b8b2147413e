#!/bin/sh
test -d /data
