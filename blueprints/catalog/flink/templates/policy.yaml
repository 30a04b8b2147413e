{{ include "castrum.networkPolicy" (merge (dict "closed" true) .) }}
