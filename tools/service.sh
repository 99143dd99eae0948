#!/usr/bin/env bash
# Kept for scripts written for 0.1.0. Use `ciuic service install|uninstall`.
make -s -o "${VENV:=.venv}/.ready" VENV="$VENV" "${1:?install or uninstall}-service" || exit 1
