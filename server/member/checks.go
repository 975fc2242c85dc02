package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/attestor/tpm"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/mesh/meshoff"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/memberfiles"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/store/pages"
)

// namespacesWait keeps a silent API server from holding up a check.
const namespacesWait = 2 * time.Second

// checks lists the parts of countersign check that read this member's configuration.
func (m *member) checks() []checks.Runnable {
	files := memberfiles.Files{Config: m.c, ConfigPath: m.configPath, InMember: true}
	return []checks.Runnable{
		ofMember("peers", func(ctx context.Context, x *checks.Report) {
			examineFirstMember(x, m.c, len(m.store.Members()))
			m.examinePeers(ctx, x)
		}),
		ofMember("first-start", m.examineFirstStart),
		ofMember("next-start", m.examineNextStart),
		ofMember("unloaded-settings", m.examineUnloaded),
		ofMember("tpm", func(_ context.Context, x *checks.Report) {
			examineTPMAgents(x, m.c.TPM.KeysFile, m.store.Agents)
		}),
		ofMember("disk-error", func(_ context.Context, x *checks.Report) {
			examineDiskError(x, m.c.Name, m.data.File(diskErrorFile))
		}),
		ofMember("tasks", func(_ context.Context, x *checks.Report) {
			examineTasks(x, m.c.Name, m.failingTasks())
		}),
		ofCluster("resources-off", func(_ context.Context, x *checks.Report) {
			examineUnfollowed(x, &m.c.Kubernetes, m.managers)
		}),
		ofCluster("intention-resources", m.examineIntentionResources),
		ofCluster("mesh-off", func(ctx context.Context, x *checks.Report) {
			examineMeshLabels(ctx, x, &m.c.Kubernetes, m.home.Namespaces)
		}),
		ofMember("certificates", func(ctx context.Context, x *checks.Report) {
			ofFiles(func(x *memberfiles.Report) {
				m.examineListeners(x, files)
				files.ExamineCertificates(x)
			})(ctx, x)
			examineMachineRoots(x, m.c.Name, m.machineRoots, rootsDigest(m.c.X509Pop.CAFile))
		}),
		ofMember("vault-logins", func(_ context.Context, x *checks.Report) {
			examineVaultLogins(x, vaultLogins(&m.c.VaultAPI), m.store.KubeCluster, m.store.Provider)
		}),
		ofMember("kek-here", ofFiles(files.ExamineKeyDisks)),
		ofMember("files", ofFiles(files.ExaminePermissions)),
	}
}

// noteDistrust is for the listener, which opens before there is a server.
func (m *member) noteDistrust(from netip.Addr) {
	if s := m.serving.Load(); s != nil {
		s.NoteDistrust(from)
	}
}

type checkFunc = func(context.Context, *checks.Report)

// ofMember declares a check that reads this member's memory, settings or files. Every member runs it.
func ofMember(name string, run checkFunc) checks.Runnable {
	return checks.Runnable{Name: name, Run: run, AtEveryMember: true}
}

// ofCluster declares a check that finds the same on every member. Only the member that was asked runs it.
func ofCluster(name string, run checkFunc) checks.Runnable {
	return checks.Runnable{Name: name, Run: run, AtEveryMember: false}
}

func ofFiles(examine func(*memberfiles.Report)) checkFunc {
	return func(_ context.Context, x *checks.Report) {
		found := memberfiles.Report{Now: x.Now, Check: x.Check}
		examine(&found)
		x.Findings = append(x.Findings, found.Findings...)
	}
}

// examineListeners checks the certificates that the ports serve, which after a failed renewal are not those in the
// files. A port without such a certificate gets one signed during the handshake, for as long as the member issues.
func (m *member) examineListeners(x *memberfiles.Report, files memberfiles.Files) {
	if own, err := m.ca.MemberCertificate(); err == nil { // otherwise the check "issuing" has the reason
		files.ExamineServed(x, "listen", "", own.Leaf)
	}
	files.ExamineServed(x, "public.listen", m.c.Public.TLS.CertFile, m.public.WebCertificate())
	files.ExamineServed(x, "vault_api.listen", m.c.VaultAPI.CertFile, m.public.VaultAPICertificate())
	files.ExamineServed(x, "acme_server.listen", m.c.ACMEServer.CertFile, m.public.ACMEServerCertificate())
	if m.webhook == nil {
		return
	}
	if c := m.webhook.Certificate(); c != nil {
		files.ExamineServed(x, "kubernetes.mesh.listen", "", c.Leaf)
	}
}

// failingTasks omits the tasks that only lacked a leader, once there is one. Their next attempt may be minutes away.
func (m *member) failingTasks() []task.Failure {
	hasLeader := m.serving.Load() != nil && m.node.Staleness() < leaderContactWindow
	return slices.DeleteFunc(m.tasks.Failing(), func(f task.Failure) bool {
		return hasLeader && errors.Is(f.Cause, raft.ErrNoLeader)
	})
}

// examineTasks reports the failing background tasks that no other check reports. An error may quote the
// answer of an outside service, so credentials are removed from it, as they are in the log.
func examineTasks(x *checks.Report, member string, failing []task.Failure) {
	for _, f := range failing {
		if f.ReportedBy != "" {
			continue
		}
		name := fmt.Sprintf("%q", f.Name)
		if f.Subject != "" {
			name += " (" + rpc.ShortText(f.Subject) + ")"
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Member(member),
			Problem: fmt.Sprintf("the background task %s has been failing for %v, most recently with this error: %s",
				name, f.For.Round(time.Second), rpc.ShortText(redact.String(f.Error))),
			Remedy: "fix the cause of the error, which the log of " + member + " shows in full. The member retries " +
				"the task, so you do not need to restart it",
			Cause: finding.EffectOf(causeOf(f)),
		})
	}
}

// causeOf names what a failing task has in common with other findings, such as a database that is down.
func causeOf(f task.Failure) string {
	if errors.Is(f.Cause, raft.ErrNoLeader) {
		return finding.NoLeader
	}
	return cmp.Or(f.Subject, f.Name)
}

// managers yields the managed_by of every record that a custom resource can make.
func (m *member) managers(yield func(string) bool) {
	for _, f := range m.store.Federations() {
		if !yield(f.ManagedBy) {
			return
		}
	}
	for _, k := range m.store.KubeClusters() {
		if !yield(k.ManagedBy) {
			return
		}
	}
	for r := range pages.All(m.store.Intentions) {
		if !yield(r.ManagedBy) {
			return
		}
	}
	for e := range pages.All(m.store.Entries) {
		if !yield(e.ManagedBy) {
			return
		}
	}
}

// examineUnfollowed finds a record whose resource nobody follows, as after an installation has lost that value.
func examineUnfollowed(x *checks.Report, k *config.Kubernetes, managers iter.Seq[string]) {
	if !k.Forms() || k.Resources {
		return
	}
	nouns := map[string]string{ // of the commands for each kind of resource
		"workloadidentity": "entry", "intention": "intention", "federatedtrustdomain": "federation",
		"kubecluster": "kube",
	}
	for manager := range managers {
		kind, rest, _ := strings.Cut(manager, "/")
		if noun := nouns[kind]; noun != "" && strings.HasPrefix(rest, k.Cluster+"/") {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.KubeCluster(k.Cluster),
				Problem: "the members no longer watch this cluster's custom resources. Records created from " +
					"them, such as " + manager + ", stay in effect even if you change or delete the resource",
				Remedy: "first apply all custom resources that you need, because records without a resource " +
					"will be deleted. Then install again with resources=true. To stop using custom resources, " +
					"delete them before you turn that value off",
				Command: "countersign " + noun + " list -o wide",
			})
			return
		}
	}
}

// examineMeshLabels finds namespaces that rely on a webhook which the members, as the chart's pods, do not serve.
func examineMeshLabels(ctx context.Context, x *checks.Report, k *config.Kubernetes,
	namespaces func(context.Context, string) (metav1.PartialObjectMetadataList, error)) {
	servesMesh := k.Mesh.Listen != "" && !k.Mesh.Tokens.Only
	if !k.Forms() || servesMesh {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, namespacesWait)
	defer cancel()
	where := place.KubeCluster(k.Cluster)
	labelled, err := namespaces(ctx, meshoff.Query)
	if err != nil {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  where,
			Problem:  "cannot check which namespaces have the mesh label: " + checks.Reason(err),
			Remedy:   "fix the error, and run the check again",
		})
	} else if what := meshoff.Describe(&labelled); what != "" {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where,
			Problem:  what,
			Remedy:   meshoff.Cure,
		})
	}
}

// examineFirstMember finds a member that could take a rebuilt machine for a new installation, although it has peers.
func examineFirstMember(x *checks.Report, c *config.Server, members int) {
	if members > 1 && c.JoinTokenFile == "" && len(c.Cluster.Peers) == 0 && c.Kubernetes.StatefulSet == "" {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Member(c.Name),
			Problem:  "this member could start a second, separate CA if its machine were rebuilt",
			Remedy: "list the other members' addresses in cluster.peers in this member's server.yaml, and restart " +
				"the member",
		})
	}
}

// examineTPMAgents finds agents whose key has left the list, which is read only when an agent attests.
func examineTPMAgents(x *checks.Report, keysFile string, agents func(string, int) ([]*identity.Agent, string)) {
	if keysFile == "" {
		return
	}
	v, err := tpm.NewVerifier(keysFile, "")
	if err != nil {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.General("tpm.keys_file"),
			Problem:  "no machine can join with TPM attestation: " + err.Error(),
			Remedy:   "correct the file",
		})
		return
	}
	for a := range pages.All(agents) {
		for _, s := range a.Selectors {
			if !a.Banned && s.Name() == identity.SelectorTPMKey && v.Unlisted(s.Value()) {
				x.Put(finding.Finding{
					Severity: checks.Warning,
					Subject:  place.Agent(a.ID),
					Problem:  "the agent's TPM key is not in tpm.keys_file, but the agent still receives SVIDs",
					Remedy:   "ban the agent, or add its key back to tpm.keys_file on every member",
					Command:  "countersign agent ban " + a.ID + " --dry-run",
				})
			}
		}
	}
}

// sharedSettings returns what the check "settings" compares between members. Paths and addresses may differ, so of most
// settings it only says that they are set.
func sharedSettings(c *config.Server) map[string]string {
	all := map[string]string{
		"oidc.issuer": rpc.ShortText(c.OIDC.Issuer), "jwt_issuer": c.JWTIssuer,
		"ca.upstream": upstreamKind(c.CA.Upstream),
	}
	for name, set := range map[string]bool{
		"ca.key": c.CA.Key != "", "ca.name_constraint": c.CA.NameConstraint, "audit.syslog": c.Audit.Syslog != nil,
		"x509pop": c.X509Pop.CAFile != "", "tpm": c.TPM != config.TPM{}, "drafts.wit": c.Drafts.WIT,
		"public": c.Public.Listen != "", "acme_server": c.ACMEServer.Listen != "", "vault_api": c.VaultAPI.Listen != "",
		"x509_hashed_subject": c.X509HashedSubject,
	} {
		if set {
			all[name] = "set"
		}
	}
	if c.CA.Rotation != config.RotationAuto {
		all["ca.rotation"] = c.CA.Rotation
	}
	if c.CA.JWTAlgorithm == "RS256" { // the other values count only for a new CA
		all["ca.jwt_algorithm"] = c.CA.JWTAlgorithm
	}
	if c.MaxSecretTTL > 0 {
		all["max_secret_ttl"] = typed.Format(c.MaxSecretTTL)
	}
	maps.Copy(all, sharedVaultSettings(&c.VaultAPI))
	maps.DeleteFunc(all, func(_, value string) bool { return value == "" })
	return all
}

func upstreamKind(u config.Upstream) string {
	switch {
	case u.Disk != nil:
		return "disk"
	case u.Vault != nil:
		return "vault"
	case u.Countersign != nil:
		return "countersign"
	case u.Google != nil:
		return "google"
	}
	return ""
}
