# The service `init` of compose.yaml: creates the cluster at the first `docker compose up`, and never again.
#
# Nodes that are empty later have lost their volumes, and have to wait for a person. So the first run leaves two marks.
# The one in its volume outlasts `down` and `up`. The one in its container covers `restart` after a loss of all volumes.
set -eu
if [ ! -e /data/done ] && [ ! -e /tmp/done ]; then
    gimmal init --timeout 120 || [ $? -eq 3 ] # 3: the nodes have a cluster
fi
touch /data/done /tmp/done
