//go:build integration

package drill

import (
	"fmt"
	"time"
)

// installKube starts an API server with the KMS provider, and joins it as west. There is no kubelet, so the controller
// is a service of its machine.
func (d *drill) installKube() {
	ca := d.member()
	kube := d.addAgent(ca, d.bootWithPackage("kube-1"))
	ca.follow("secrets/kubernetes: transit create")
	ca.follow("secrets/kubernetes: entry create", "control-plane", kube.name)
	ca.follow("secrets/kubernetes: policy set")
	kube.serve("kms", "root", d.manual.command("secrets/kubernetes: kms --key"))
	kube.write("/etc/encryption.yaml", d.manual.block("secrets/kubernetes: EncryptionConfiguration",
		"- identity: {}", ""))
	kube.serve("apiserver", "root", "/opt/tools/kubeapi/bin/kubeapi -bin /opt/tools/kubernetes/bin "+
		"-dir /etc/kubernetes -bind 0.0.0.0 -address "+kube.ip+
		" -- --allow-privileged --encryption-provider-config=/etc/encryption.yaml")
	d.await("the API server is ready", kube.succeeds("kubectl get --raw /readyz"))
	d.saveBackup(ca)
	kube.serve("collector", "root", "/opt/tools/kubernetes/bin/kube-controller-manager --secure-port=0 "+
		"--kubeconfig=/etc/kubernetes/pki/admin.kubeconfig --leader-elect=false "+
		"--controllers=garbagecollector,namespace")
	kube.run("kubectl create namespace shop; kubectl -n shop create sa web")
	kube.run(`echo '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node-1"}}' | kubectl create -f -`)

	ca.run("countersign entry create -s k8s:cluster:west -s k8s:ns:shop -s k8s:sa:web --id " + webID)
	ca.follow("identities/machines: --admin-role operator", "AGENT-ID", d.agentID(kube), "uid:1000", "user:shop",
		"alice", "controller")
	kube.writePrivate("/etc/kubeconfig", kube.query("kubectl config view --flatten"), "shop")
	d.joinKube()
	d.addFlow("kms", "root", "/packages/app write-secrets https://"+kube.ip+":16443", kube)
	d.addFlow("secretsync", "root", "/packages/app read-copy https://"+kube.ip+":16443", kube)
}

// kubeCommand runs a line of the guide on a member's machine, for which the guide says to leave out --members-in.
func (d *drill) kubeCommand(verb, flags string) {
	line := d.manual.command("install/joined-clusters: countersign kube "+verb+" west --members-in east",
		"--members-in east", "--kube-context test")
	if verb == "join" {
		flags += " --wait 0" // there is no kubelet to start an agent
	}
	d.runWithKubeconfig(d.member(), line+flags)
}

func (d *drill) runWithKubeconfig(m *machine, command string) {
	m.writePrivate("/tmp/kubeconfig", d.machines["kube-1"].read("/etc/kubeconfig"), "root")
	m.run("KUBECONFIG=kubeconfig " + command)
}

// secretSync returns the guide's example, with values as for release.command.
func (d *drill) secretSync(values ...string) string {
	return d.manual.block("secrets/kubernetes: kind: SecretSync",
		append(values, `- {secret: "shop/mail#user", key: user}`, "")...)
}

func (d *drill) joinKube() {
	kube := d.machines["kube-1"]
	d.kubeCommand("join", " --server ca.example.org:8443 --set controller.enabled=true --set secretSync=true")
	kube.write("/tmp/sync.yaml", d.secretSync())
	d.await("the API server takes a SecretSync", kube.succeeds("kubectl apply -f sync.yaml"))
	kube.serve("controller", "shop", "countersign controller run --kubeconfig /etc/kubeconfig --cluster west "+
		"--secret-sync --member ca-1.example.org:8443,ca-2.example.org:8443,ca-3.example.org:8443")
}

// stealFromPod makes a pod, and copies its token and its key. It returns the command that uses the token.
func (d *drill) stealFromPod() (key *loot, fetch string) {
	kube := d.machines["kube-1"]
	kube.run(`kubectl -n shop run web --image none --overrides ` +
		`'{"spec": {"serviceAccountName": "web", "nodeName": "node-1", "terminationGracePeriodSeconds": 0}}'`)
	kube.run("kubectl -n shop create token web --audience countersign --bound-object-kind Pod " +
		"--bound-object-name web >token")
	fetch = d.manual.command("identities/ci-jobs: fetch x509 --direct", "ca:8443", d.member().ip+":8443",
		"sha256:...", d.pin())
	kube.run(fetch + " --write copy")
	return d.tryOut(&loot{key: d.takeCopy(kube)}), fetch
}

func (d *drill) stolenPodToken() {
	kube := d.machines["kube-1"]
	key, fetch := d.stealFromPod()
	kube.run("kubectl -n shop delete pod web")
	d.revoke(revokeID)
	d.checkRefused(key, atOnce)
	d.checkDenied(kube, fetch)
}

func (d *drill) stolenKubeCluster() {
	kube := d.machines["kube-1"]
	key, fetch := d.stealFromPod()
	d.revoke("fix/stolen-key: kube delete", "NAME", "west")
	d.checkRefused(key, atOnce)
	d.checkDenied(kube, fetch)
	kube.run("kubectl -n shop delete pod web")
	d.joinKube()
}

func (d *drill) leaveAndJoin() {
	kube := d.machines["kube-1"]
	key, fetch := d.stealFromPod()
	kube.run("kubectl -n shop delete secretsync --all; kubectl -n shop delete --ignore-not-found secret/db-login")
	kube.run("systemctl stop controller")
	d.kubeCommand("leave", "")
	d.checkRefused(key, atOnce)
	d.checkDenied(kube, fetch)
	kube.run("kubectl -n shop delete pod web")
	d.joinKube()
}

// rotateKMSKey ends with a cold start of the API server, which must then read every Secret without the old version.
func (d *drill) rotateKMSKey() {
	ca, kube := d.member(), d.machines["kube-1"]
	since := time.Now().Unix()
	ca.follow("secrets/kubernetes: transit rotate")
	d.saveBackup(ca)
	logged := fmt.Sprintf("journalctl -u kms -S @%d | grep 'the transit key works' | grep -oP 'kube:v\\K[0-9]+'", since)
	d.must(d.within(2*patience, kube.succeeds(logged)))
	d.pause(2 * time.Minute) // as the page says
	d.await("the Secrets are written again", kube.succeeds(d.manual.command("secrets/kubernetes: kubectl replace")))
	ca.follow("secrets/kubernetes: --min-version 2", "2", kube.query(logged+" | tail -1"))
	d.interrupt("systemctl restart apiserver", kube)
}
