// Package kubejoin is the operator's half of countersign kube join and kube leave. It reaches the cluster only through
// kubectl, so every kind of login works, and the operator's own credentials never come here.
package kubejoin

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	"sigs.k8s.io/yaml"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
)

const (
	// label marks what a join has made, also in the chart. Its value is the kube cluster's name.
	label = "countersign.io/joined-as"
	// helmRelease is an annotation of what Helm has made.
	helmRelease = "meta.helm.sh/release-name"
	// account is that of the chart's joined-rbac.yaml.
	account = "countersign-joined"
	// agents names the agents' objects, and valuesMap the ConfigMap with the values of the last join.
	agents, valuesMap = "countersign-agent", "countersign-join"
	// members names the members' ClusterRoleBinding, and rootCA the ConfigMap in which a cluster publishes its CA.
	members, rootCA = "countersign-members", "kube-root-ca.crt"
)

// Cluster is the kube cluster that joins or leaves.
type Cluster struct {
	Name        string // by which the members know it
	TrustDomain string
	Context     string // of kubectl
	Namespace   string
	// Kubectl runs kubectl and returns its standard output. If there are objects, it passes them with --filename.
	Kubectl func(ctx context.Context, objects []byte, args ...string) ([]byte, error)

	// connect sets these.
	api       endpoint
	hasPlugin bool   // a program logs in
	version   string // of Kubernetes
	rawPrefix string // what kubectl get --raw needs before a path
}

// Kubectl returns a Cluster.Kubectl that runs the program on the PATH. Its standard input is the terminal, if that is
// not nil, so that a login plugin can ask there. warn gets what a run writes to standard error, unless it fails at
// once: the plugin may be waiting for the user to read that.
func Kubectl(terminal *os.File, warn func(string)) func(context.Context, []byte, ...string) ([]byte, error) {
	return func(ctx context.Context, objects []byte, args ...string) ([]byte, error) {
		if objects != nil {
			name, err := writeTemporary(objects)
			if err != nil {
				return nil, fmt.Errorf("writing the objects for kubectl: %w", err)
			}
			defer os.Remove(name)
			args = append(slices.Clip(args), "--filename="+name)
		}
		cmd := exec.CommandContext(ctx, "kubectl", args...)
		said := &remarks{warn: warn}
		cmd.Stderr, cmd.WaitDelay = said, time.Second
		if terminal != nil {
			cmd.Stdin = terminal
		}
		out, err := cmd.Output()
		if err != nil {
			return nil, fmt.Errorf("%w: kubectl %s: %v: %.2000s", identity.ErrUnavailable, strings.Join(args, " "), err,
				said.take())
		}
		said.show()
		return out, nil
	}
}

// writeTemporary returns the name of a new file that only this user can read.
func writeTemporary(content []byte) (string, error) {
	f, err := os.CreateTemp("", "countersign-join-*.yaml")
	if err != nil {
		return "", err
	}
	_, err = f.Write(content)
	if err = errors.Join(err, f.Close()); err != nil {
		return "", errors.Join(err, os.Remove(f.Name()))
	}
	return f.Name(), nil
}

// remarks holds kubectl's standard error for a moment, so that the reason of a failure is only in its error.
type remarks struct {
	warn func(string)

	mu    sync.Mutex
	all   []byte
	shown int
}

func (r *remarks) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.shown == len(r.all) {
		time.AfterFunc(time.Second, r.show)
	}
	r.all = append(r.all, p...)
	return len(p), nil
}

func (r *remarks) show() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for line := range strings.Lines(string(r.all[r.shown:])) {
		// The deletion of cluster-scoped resources is meant.
		if line = strings.TrimSpace(line); line != "" && !strings.Contains(line, "deleting cluster-scoped resources") {
			r.warn("kubectl: " + line)
		}
	}
	r.shown = len(r.all)
}

// take returns all that was written, and shows no more of it.
func (r *remarks) take() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.shown = len(r.all)
	return strings.TrimSpace(string(r.all))
}

func (c *Cluster) run(ctx context.Context, objects []byte, args ...string) ([]byte, error) {
	return c.Kubectl(ctx, objects,
		append([]string{"--context=" + c.Context, "--namespace=" + c.Namespace}, args...)...)
}

// read decodes the JSON that kubectl prints. If it prints nothing, out stays as it is.
func (c *Cluster) read(ctx context.Context, out any, args ...string) error {
	raw, err := c.ask(ctx, args...)
	if err != nil || len(bytes.TrimSpace(raw)) == 0 {
		return err
	}
	if err := json.Unmarshal(raw, out); err != nil {
		return fmt.Errorf("%w: reading the output of kubectl %s: %v", identity.ErrUnavailable, strings.Join(args, " "),
			err)
	}
	return nil
}

// shareCA reports whether two CA files have a certificate in common.
func shareCA(a, b []byte) bool {
	x, _ := certfile.Parse(a) // what is damaged is not in common
	y, _ := certfile.Parse(b)
	return slices.ContainsFunc(x, func(c *x509.Certificate) bool { return slices.ContainsFunc(y, c.Equal) })
}

// installation is what the cluster has of Countersign.
type installation struct {
	agents bool           // of this trust domain and name
	byHelm bool           // Helm installed them
	values map[string]any // of the last join
	// bound says that there is a ClusterRoleBinding of a join under this name. It outlives the namespace.
	bound  bool
	rootCA []byte
}

// inspectBindings finds the installations of other namespaces, whose cluster-wide objects a join would take over and
// leaving would then delete. As in the chart's once.yaml, a ClusterRoleBinding says where a part is.
func (c *Cluster) inspectBindings(ctx context.Context) (bound bool, _ error) {
	var list struct {
		Items []struct {
			Metadata struct {
				Name                string
				Labels, Annotations map[string]string
			}
			Subjects []struct{ Namespace string }
		}
	}
	if err := c.read(ctx, &list, "get", "clusterrolebindings", members, agents, account, "--ignore-not-found",
		"--output=json"); err != nil {
		return false, err
	}
	for _, b := range list.Items {
		switch m := &b.Metadata; {
		case len(b.Subjects) == 0:
		case m.Name == members:
			return false, fmt.Errorf("%w: Countersign members are installed in kubectl context %s (found "+
				"ClusterRoleBinding %s). This command is only for Kubernetes clusters without members. Use "+
				"--kube-context to select another Kubernetes cluster",
				identity.ErrPrecondition, c.Context, members)
		case b.Subjects[0].Namespace != c.Namespace:
			return false, fmt.Errorf("%w: the agents in kubectl context %s are in namespace %s, according to "+
				"ClusterRoleBinding %s. Add -n %[3]s, or check --kube-context", identity.ErrPrecondition, c.Context,
				b.Subjects[0].Namespace, m.Name)
		case m.Labels[label] == c.Name && m.Annotations[helmRelease] == "":
			bound = true
		}
	}
	return bound, nil
}

// inspect refuses a cluster that has members, or agents under another name or in another namespace. Its error then
// wraps ErrPrecondition.
func (c *Cluster) inspect(ctx context.Context) (found installation, err error) {
	if err := c.connect(ctx); err != nil {
		return found, err
	}
	if found.bound, err = c.inspectBindings(ctx); err != nil {
		return found, err
	}
	var list struct {
		Items []struct {
			Metadata struct {
				Name        string
				Annotations map[string]string
			}
			Data map[string]string
		}
	}
	if err := c.read(ctx, &list, "get", "configmaps", "countersign", agents, valuesMap, rootCA, "--ignore-not-found",
		"--output=json"); err != nil {
		return found, err
	}
	for _, m := range list.Items {
		var err error
		switch m.Metadata.Name {
		case rootCA:
			found.rootCA = []byte(m.Data["ca.crt"])
		case valuesMap:
			err = yaml.Unmarshal([]byte(m.Data["values.yaml"]), &found.values)
		case agents:
			var conf struct {
				TrustDomain string `json:"trust_domain"`
				Attest      struct{ Kube struct{ Cluster string } }
			}
			err = yaml.Unmarshal([]byte(m.Data["agent.yaml"]), &conf)
			if name := conf.Attest.Kube.Cluster; err == nil && (conf.TrustDomain != c.TrustDomain || name != c.Name) {
				return found, fmt.Errorf("%w: the agents in kubectl context %s are configured for Kubernetes cluster "+
					"%q in trust domain %q. Check the cluster name and --kube-context",
					identity.ErrPrecondition, c.Context, name, conf.TrustDomain)
			}
			found.agents, found.byHelm = true, m.Metadata.Annotations[helmRelease] != ""
		default:
			return found, fmt.Errorf("%w: Countersign members are installed in kubectl context %s. This command is "+
				"only for Kubernetes clusters without members. Use --kube-context to select another Kubernetes cluster",
				identity.ErrPrecondition, c.Context)
		}
		if err != nil {
			return found, fmt.Errorf("%w: cannot parse ConfigMap %s/%s in kubectl context %s (%v). Delete the "+
				"ConfigMap, and try again",
				identity.ErrPrecondition, c.Namespace, m.Metadata.Name, c.Context, err)
		}
	}
	return found, nil
}
