env: { MODE: fast }
