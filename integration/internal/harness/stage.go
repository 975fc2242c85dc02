package harness

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/node"
)

const AgentImage = "node.test/countersign-agent:it"

// KubeDomain is the trust domain of what is installed on the node.
const KubeDomain = "kube.test"

// Stage is Countersign on a node of Kubernetes, shared by tests: members, and an agent on the node.
type Stage struct {
	N         *node.Node
	Installed node.Installation
	Pin       string // of the CA
}

// Explain adds the last log lines of the product's pods to an error.
func (s *Stage) Explain(ctx context.Context, err error) error {
	pods, _ := s.N.Pods(ctx, "countersign", "")
	for _, p := range pods {
		for _, c := range p.Spec.Containers {
			out, _ := s.N.Logs(ctx, p.Namespace, p.Name, c.Name)
			err = fmt.Errorf("%w\n--- %s %s\n%s", err, p.Name, c.Name, out[max(0, len(out)-4000):])
		}
		events, _ := s.N.Events(ctx, p.Namespace, p.Name)
		err = fmt.Errorf("%w\n%s", err, strings.Join(events, "\n"))
	}
	return err
}

// Admin runs an operator's command in the first member's pod.
func (s *Stage) Admin(ctx context.Context, args ...string) (string, error) {
	return s.N.Exec(ctx, "countersign", "countersign-0", "countersign", append([]string{"/countersign"}, args...)...)
}

// Play is one test's part of a stage: namespaces of its own.
type Play struct {
	*Stage
	T   *testing.T
	Ctx context.Context
	NS  string
}

func (p *Play) Apply(manifest string) {
	p.T.Helper()
	if err := p.N.Apply(p.Ctx, manifest); err != nil {
		p.T.Fatal(err)
	}
}

// Account makes a service account.
func (p *Play) Account(name string) {
	p.T.Helper()
	p.Apply("apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: " + name + ", namespace: " + p.NS + "}\n")
}

// The volumes by which a pod has its identity, and where it sees them.
const (
	SharedSocket = `
  volumes:
  - {name: agent, hostPath: {path: /run/countersign, type: Directory}}
  - {name: token, projected: {sources: [{serviceAccountToken: {path: token, audience: countersign, expirationSeconds: 600}}]}}
`
	Volume = `
  volumes: [{name: identity, csi: {driver: csi.countersign.io, readOnly: true}}]
`
	VolumeMounts = `[{name: identity, mountPath: /run/countersign, readOnly: true}]`
	SharedMounts = `[{name: agent, mountPath: /run/countersign, readOnly: true}, {name: token, mountPath: /var/run/secrets/countersign.io}]`
)

// PodManifest is a pod of one container by the given way to have an identity, with more of its spec.
func (p *Play) PodManifest(name, account, volumes, mounts, more string, command ...string) string {
	argv, _ := json.Marshal(command)
	if !strings.Contains(more, "terminationGracePeriodSeconds") {
		more += "  terminationGracePeriodSeconds: 1\n"
	}
	return fmt.Sprintf(`
apiVersion: v1
kind: Pod
metadata: {name: %s, namespace: %s, labels: {app: %s}}
spec:
  serviceAccountName: %s
  automountServiceAccountToken: false
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  containers:
  - name: main
    image: %s
    imagePullPolicy: Never
    command: %s
    env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///run/countersign/agent.sock"}]
    securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
    volumeMounts: %s
%s%s`, name, p.NS, name, account, AppImage, argv, mounts, more, volumes)
}

// Get reads a pod.
func (p *Play) Get(name string) *corev1.Pod {
	p.T.Helper()
	var pod corev1.Pod
	if err := p.N.Do(p.Ctx, "GET", "/api/v1/namespaces/"+p.NS+"/pods/"+name, nil, &pod); err != nil {
		p.T.Fatal(err)
	}
	return &pod
}

// RunningPod is a pod whose program is followed.
type RunningPod struct {
	P   *Play
	Pod *corev1.Pod
	Out *node.Output
}

// Start applies a pod and waits until its program runs.
func (p *Play) Start(name, manifest string) *RunningPod {
	p.T.Helper()
	p.Apply(manifest)
	var pod corev1.Pod
	if err := node.WaitFor(p.Ctx, p.N, "/api/v1/namespaces/"+p.NS+"/pods", name, "pod "+name+" runs",
		func(o *corev1.Pod) bool {
			pod = *o
			return o.Status.Phase == corev1.PodRunning
		}); err != nil {
		p.T.Fatal(err)
	}
	out, err := p.N.Output(p.Ctx, &pod, "main")
	if err != nil {
		p.T.Fatal(err)
	}
	p.T.Cleanup(func() { out.Close() })
	return &RunningPod{p, &pod, out}
}

// Follow starts a pod with a CSI volume that prints what its stream sees; more extends its spec.
func (p *Play) Follow(name, account, more string) *RunningPod {
	p.T.Helper()
	return p.Start(name, p.PodManifest(name, account, Volume, VolumeMounts, more, "/pod", "follow"))
}

// Glimpse is one line of what a following pod prints.
type Glimpse struct {
	Time              time.Time
	Event, ID, Serial string
	SVIDs             int
	Expires           time.Time
	Error             string
}

// Seen are all glimpses so far.
func (r *RunningPod) Seen() []Glimpse {
	r.P.T.Helper()
	lines, err := r.Out.Lines()
	if err != nil {
		r.P.T.Fatal(err)
	}
	return Glimpses(lines)
}

func Glimpses(lines []string) (out []Glimpse) {
	for _, l := range lines {
		var g Glimpse
		if json.Unmarshal([]byte(l), &g) == nil && g.Event != "" {
			out = append(out, g)
		}
	}
	return out
}

// Until waits for a glimpse, among those after the first ones, and returns it.
func (r *RunningPod) Until(what string, after int, ok func(Glimpse) bool) (found Glimpse) {
	r.P.T.Helper()
	if err := r.Out.Wait(r.P.Ctx, what, func(lines []string) bool {
		all := Glimpses(lines)
		for _, g := range all[min(after, len(all)):] {
			if ok(g) {
				found = g
				return true
			}
		}
		return false
	}); err != nil {
		r.P.T.Fatalf("pod %s: %v", r.Pod.Name, err)
	}
	return found
}

// Identity waits for an SVID and checks whose it is.
func (r *RunningPod) Identity() Glimpse {
	r.P.T.Helper()
	g := r.Until("an SVID", 0, func(g Glimpse) bool { return g.Event == "svid" })
	if want := fmt.Sprintf("spiffe://%s/ns/%s/sa/%s", KubeDomain, r.P.NS, r.Pod.Spec.ServiceAccountName); g.ID != want {
		r.P.T.Errorf("pod %s is %s, want %s", r.Pod.Name, g.ID, want)
	}
	return g
}

// Install applies the chart as the stage did, with more arguments.
func (p *Play) Install(more ...string) {
	p.T.Helper()
	manifest, err := p.Installed.Render(p.Ctx, more...)
	if err != nil {
		p.T.Fatal(err)
	}
	p.Apply(manifest)
}
