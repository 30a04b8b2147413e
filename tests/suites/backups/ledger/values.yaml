nodes: [agents-1, agents-2]
