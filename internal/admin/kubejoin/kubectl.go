// Package kubejoin is the operator's half of countersign kube join and kube leave. It reaches the cluster only through
// kubectl, so every kind of login works, and the operator's own credentials never come here.
package kubejoin

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"strings"
	"time"

	"sigs.k8s.io/yaml"

	"countersign.io/countersign/identity"
)

const (
	// label marks what a join has made, also in the chart. Its value is the kube cluster's name.
	label = "countersign.io/joined-as"
	// account is that of the chart's joined-rbac.yaml.
	account = "countersign-joined"
	// agents names the agents' objects, and valuesMap the ConfigMap with the values of the last join.
	agents, valuesMap = "countersign-agent", "countersign-join"
	// readTimeout keeps a cluster that is gone from holding up a command.
	readTimeout = "--request-timeout=15s"
)

// Cluster is the kube cluster that joins or leaves.
type Cluster struct {
	Name        string // by which the members know it
	TrustDomain string
	Context     string // of kubectl
	Namespace   string
	// Kubectl runs kubectl and returns its standard output.
	Kubectl func(ctx context.Context, stdin []byte, args ...string) ([]byte, error)
}

// Kubectl returns a Cluster.Kubectl that runs the program on the PATH. warn gets what a successful run has written to
// standard error.
func Kubectl(warn func(string)) func(context.Context, []byte, ...string) ([]byte, error) {
	return func(ctx context.Context, stdin []byte, args ...string) ([]byte, error) {
		cmd := exec.CommandContext(ctx, "kubectl", args...)
		var faults bytes.Buffer
		cmd.Stdin, cmd.Stderr, cmd.WaitDelay = bytes.NewReader(stdin), &faults, time.Second
		out, err := cmd.Output()
		said := strings.TrimSpace(faults.String())
		if err != nil {
			return nil, fmt.Errorf("%w: kubectl %s: %v: %.2000s", identity.ErrUnavailable, strings.Join(args, " "), err,
				said)
		}
		for line := range strings.Lines(said) {
			if !strings.Contains(line, "deleting cluster-scoped resources") { // which is meant
				warn("kubectl: " + strings.TrimSpace(line))
			}
		}
		return out, nil
	}
}

func (c *Cluster) run(ctx context.Context, stdin []byte, args ...string) ([]byte, error) {
	return c.Kubectl(ctx, stdin, append([]string{"--context=" + c.Context, "--namespace=" + c.Namespace}, args...)...)
}

// read decodes the JSON that kubectl prints. If it prints nothing, out stays as it is.
func (c *Cluster) read(ctx context.Context, out any, args ...string) error {
	raw, err := c.run(ctx, nil, append(args, readTimeout)...)
	if err != nil || len(bytes.TrimSpace(raw)) == 0 {
		return err
	}
	if err := json.Unmarshal(raw, out); err != nil {
		return fmt.Errorf("%w: reading the output of kubectl %s: %v", identity.ErrUnavailable, strings.Join(args, " "),
			err)
	}
	return nil
}

// installation is what the cluster has of Countersign.
type installation struct {
	agents bool           // of this trust domain and name
	byHelm bool           // Helm installed them
	values map[string]any // of the last join
}

// inspect refuses a cluster that has members, or agents under another name. Its error then wraps ErrPrecondition.
func (c *Cluster) inspect(ctx context.Context) (found installation, _ error) {
	var list struct {
		Items []struct {
			Metadata struct {
				Name        string
				Annotations map[string]string
			}
			Data map[string]string
		}
	}
	if err := c.read(ctx, &list, "get", "configmaps", "countersign", agents, valuesMap, "--ignore-not-found",
		"--output=json"); err != nil {
		return found, err
	}
	for _, m := range list.Items {
		var err error
		switch m.Metadata.Name {
		case valuesMap:
			err = yaml.Unmarshal([]byte(m.Data["values.yaml"]), &found.values)
		case agents:
			var conf struct {
				TrustDomain string `json:"trust_domain"`
				Attest      struct{ Kube struct{ Cluster string } }
			}
			err = yaml.Unmarshal([]byte(m.Data["agent.yaml"]), &conf)
			if name := conf.Attest.Kube.Cluster; err == nil && (conf.TrustDomain != c.TrustDomain || name != c.Name) {
				return found, fmt.Errorf("%w: the context %s has the agents of kube cluster %q of trust domain %q: "+
					"check the name, and --kube-context", identity.ErrPrecondition, c.Context, name, conf.TrustDomain)
			}
			found.agents, found.byHelm = true, m.Metadata.Annotations["meta.helm.sh/release-name"] != ""
		default:
			return found, fmt.Errorf("%w: members run in the context %s: name the other cluster with --kube-context",
				identity.ErrPrecondition, c.Context)
		}
		if err != nil {
			return found, fmt.Errorf("%w: reading ConfigMap %s/%s of the context %s: %v: delete it, and try again",
				identity.ErrPrecondition, c.Namespace, m.Metadata.Name, c.Context, err)
		}
	}
	return found, nil
}
