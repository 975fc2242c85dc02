package kubejoin

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"sigs.k8s.io/yaml"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/cmd/internal/admin/install"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// Options are the choices of a join. What is not given stays as the last join left it.
type Options struct {
	Values     map[string]any // of the chart
	Servers    []string       // where the agents reach the members
	CAPin      string
	AppVersion string // see deploy.Options
	// These replace what the kubeconfig says of the API server.
	APIServer, APIServerName string
	CA                       []byte

	TokenLife time.Duration // of the members' token; it replaces the value joinedTokenSeconds

	DefaultID    string
	NoDefaultID  bool
	Replace      bool // a registration of that name need not be a join of this cluster
	RegisterOnly bool // somebody else installs the chart
}

// Plan is a join that has changed nothing yet.
type Plan struct {
	// Registration lacks only its token.
	Registration *adminv1.KubeCluster
	Warnings     []string
	KeptImages   []string      // a note for each image that an earlier join has chosen
	objects      []byte        // none with RegisterOnly
	wait         time.Duration // before they are applied
	hadAgents    bool
	servers      []string // of the agents
	values       map[string]any
}

// tokenCache is longer than the ten seconds for which an API server remembers that a token was valid. In that time, a
// stolen token of a deleted account can ask for a token of its successor, which RBAC knows by the same name.
const tokenCache = 15 * time.Second

// Plan reads the cluster. old is the registration of that name, or nil.
func (c *Cluster) Plan(ctx context.Context, o Options, old *adminv1.KubeCluster) (*Plan, error) {
	found, err := c.inspect(ctx)
	if err != nil {
		return nil, err
	}
	k, err := c.registration(ctx, &o, old, found)
	if err != nil {
		return nil, err
	}
	p := &Plan{Registration: k, hadAgents: found.agents}
	values := deploy.Merge(found.values, o.Values)
	if audience, _ := values["audience"].(string); audience != "" {
		k.Audience = audience
	}
	switch {
	case o.RegisterOnly:
		return p, nil
	case found.byHelm:
		return nil, fmt.Errorf("%w: the agents in kubectl context %s were installed by Helm. Upgrade that release "+
			"with the chart value joined=true, then repeat this command with --register-only",
			identity.ErrPrecondition, c.Context)
	case found.agents && found.values == nil && len(o.Values) == 0:
		return nil, fmt.Errorf("%w: kubectl context %s already has agents that were installed another way. To take "+
			"them over, give their chart values with -f or --set. To manage them yourself, set the chart value "+
			"joined=true and add --register-only",
			identity.ErrPrecondition, c.Context)
	}
	if old != nil {
		there, err := c.ask(ctx, "get", "serviceaccount", account, "--ignore-not-found", "-oname")
		if err != nil {
			return nil, err
		}
		if len(there) == 0 {
			p.wait = tokenCache
		}
	}
	return p, c.render(ctx, p, &o, values)
}

// registration keeps what the options do not change of old.
func (c *Cluster) registration(ctx context.Context, o *Options, old *adminv1.KubeCluster,
	found installation) (*adminv1.KubeCluster, error) {
	api := c.api
	// A proxy's CA does not verify the API server behind it.
	if pathOf(api.Server) != "" && o.APIServer != "" && pathOf(o.APIServer) == "" && len(o.CA) == 0 {
		var err error
		if o.CA, err = c.ownCA(ctx); err != nil {
			return nil, err
		}
	}
	issuer, err := c.readIssuer(ctx)
	if err != nil {
		return nil, err
	}
	keys, _, err := pubkeys.Keys{CA: api.CA}.Accept()
	if err != nil {
		return nil, fmt.Errorf("reading the CA of kubectl context %s: %w", c.Context, err)
	}
	k := &adminv1.KubeCluster{
		Name: c.Name, Issuer: issuer, Audience: cmp.Or(old.GetAudience(), "countersign"),
		Kubeconfig: identity.KubeconfigJoined, ApiServer: api.Server, ApiServerName: api.Name, CaPem: keys.CA,
		AgentAccounts: old.GetAgentAccounts(), DefaultId: "/" + c.Name + identity.DefaultKubeID,
		JoinAccount: c.Namespace + "/" + account, Replace: old != nil,
	}
	if own := c.Namespace + "/" + agents; !slices.Contains(k.AgentAccounts, own) {
		k.AgentAccounts = append(slices.Clip(k.AgentAccounts), own)
	}
	if old != nil && !o.Replace {
		sameCA := shareCA(k.CaPem, old.CaPem)
		if old.Kubeconfig != identity.KubeconfigJoined || !found.agents && !sameCA {
			return nil, fmt.Errorf("%w: Kubernetes cluster %s is already registered, and may not be the cluster of "+
				"kubectl context %s. Add --replace to overwrite that registration, or choose another name",
				identity.ErrExists, c.Name, c.Context)
		}
		// The kubeconfig has the cluster's new CA, unless it is for a proxy that the members do not use.
		if !sameCA && (len(k.CaPem) == 0 || k.ApiServer != old.ApiServer) {
			k.CaPem = old.CaPem
		}
		k.ApiServer, k.ApiServerName, api.Insecure = old.ApiServer, old.ApiServerName, false
		if issuers := append([]string{old.Issuer}, old.OtherIssuers...); slices.Contains(issuers, k.Issuer) {
			k.Issuer, k.OtherIssuers = old.Issuer, old.OtherIssuers
		} else { // its pods still have tokens of the last one
			k.OtherIssuers = issuers[:1]
		}
	}
	k.ApiServer, k.ApiServerName = cmp.Or(o.APIServer, k.ApiServer), cmp.Or(o.APIServerName, k.ApiServerName)
	if len(o.CA) > 0 {
		k.CaPem = o.CA
	} else if api.Insecure {
		return nil, fmt.Errorf("%w: kubectl context %s sets insecure-skip-tls-verify, but the members must verify "+
			"the API server. Give its CA with --ca-file", identity.ErrInvalid, c.Context)
	}
	if o.DefaultID != "" || o.NoDefaultID {
		k.DefaultId, k.NoDefaultId = o.DefaultID, o.NoDefaultID
	} else if old != nil {
		k.DefaultId, k.NoDefaultId = old.DefaultId, old.NoDefaultId
	}
	return k, nil
}

// render makes the objects: the namespace if there is none, the values for the next join, and the chart.
func (c *Cluster) render(ctx context.Context, p *Plan, o *Options, values map[string]any) error {
	if len(o.Servers) > 0 {
		servers := make([]any, len(o.Servers))
		for i, s := range o.Servers {
			servers[i] = s
		}
		values = deploy.Merge(values, map[string]any{"agent": map[string]any{"servers": servers}})
	}
	agent, _ := values["agent"].(map[string]any)
	servers, _ := agent["servers"].([]any)
	for _, s := range servers {
		p.servers = append(p.servers, fmt.Sprint(s))
	}
	if len(servers) == 0 {
		return fmt.Errorf("%w: --server is required. Give the HOST:PORT at which the cluster's nodes reach the members",
			identity.ErrInvalid)
	}
	if o.TokenLife != 0 {
		values = deploy.Merge(values, map[string]any{"joinedTokenSeconds": float64(o.TokenLife / time.Second)})
	}
	p.values = values
	kept, err := yaml.Marshal(values)
	if err != nil {
		return fmt.Errorf("encoding the values: %w", err)
	}
	chart := deploy.Options{
		Namespace: c.Namespace, KubeVersion: c.version, AppVersion: o.AppVersion,
		CRDs:    enabled(values, "controller"),
		Cluster: &chartQuestions{ctx: ctx, cluster: c, objects: map[[4]string]map[string]any{}},
		Values: deploy.Merge(values, map[string]any{
			"trustDomain": c.TrustDomain, "cluster": c.Name, "audience": p.Registration.Audience, "joined": true,
			"namespaceOverride": "", "members": map[string]any{"enabled": false},
			"agent": map[string]any{"enabled": true, "caPin": o.CAPin},
		}),
	}
	rendered, err := deploy.Render(chart)
	if err == nil {
		err = install.Check(rendered)
	}
	if err != nil {
		return err
	}
	namespace, err := c.readNamespace(ctx)
	if err != nil {
		return err
	}
	if isTerminating(namespace) { // only the cluster-wide objects would be created, among them a webhook without pods
		return fmt.Errorf("%w: cannot install into %s. Wait until it is gone, or choose another namespace with -n",
			identity.ErrPrecondition, describeTerminating(namespace))
	}
	if namespace.Name == "" {
		p.objects = fmt.Appendf(nil, "---\napiVersion: v1\nkind: Namespace\n"+
			"metadata: {name: %q, labels: {%s: %q, pod-security.kubernetes.io/enforce: privileged}}\n",
			c.Namespace, label, c.Name)
	}
	record, err := yaml.Marshal(map[string]any{
		"apiVersion": "v1", "kind": "ConfigMap", "data": map[string]string{"values.yaml": string(kept)},
		"metadata": map[string]any{
			"name": valuesMap, "labels": map[string]string{label: c.Name, "app.kubernetes.io/name": agents},
		},
	})
	if err != nil {
		return fmt.Errorf("encoding the values: %w", err)
	}
	p.objects, p.Warnings = slices.Concat(p.objects, []byte("---\n"), record, rendered), deploy.Warnings(chart)
	p.Warnings = append(p.Warnings, withoutEffect(values)...)
	p.KeptImages = keptImages(rendered, values, o.Values)
	return nil
}

// withoutEffect warns of the values that a join does not follow.
func withoutEffect(values map[string]any) (warnings []string) {
	if agent, _ := values["agent"].(map[string]any); agent["enabled"] == false {
		warnings = append(warnings, "agent.enabled=false has no effect, because a join always installs the agents. "+
			"Set it to true. For a cluster without agents, install the chart with joined=true, and add --register-only")
	}
	if values["podCertificates"] == true {
		warnings = append(warnings, "podCertificates has no effect in a joined cluster. Give the pods the CSI volume "+
			"instead")
	}
	bundle, _ := values["bundle"].(map[string]any)
	if selector, _ := bundle["namespaces"].(string); selector != "" {
		warnings = append(warnings, "bundle.namespaces has no effect in a joined cluster. Give sidecars and jobs the "+
			"CA pin instead (docs/install/joined-clusters.md#sidecars-and-agentless-pods)")
	}
	return warnings
}

func enabled(values map[string]any, part string) bool {
	v, _ := values[part].(map[string]any)
	return v["enabled"] == true
}

// Install applies the plan's objects and deletes those that only earlier joins had. It completes the registration with
// a token that lasts for ten minutes.
func (c *Cluster) Install(ctx context.Context, p *Plan) error {
	if p.wait > 0 && !retry.Sleep(ctx, p.wait) {
		return ctx.Err()
	}
	if len(p.objects) > 0 {
		applied, err := c.run(ctx, p.objects, "apply", "--output=name")
		if err == nil {
			err = c.prune(ctx, p.values, strings.Fields(string(applied)))
		}
		if err != nil {
			return err
		}
	}
	token, err := c.ask(ctx, "create", "token", account, "--duration=10m")
	if err != nil {
		return fmt.Errorf("cannot get a token for the members' service account (the Helm chart creates that account "+
			"if its value \"joined\" is true): %w", err)
	}
	p.Registration.JoinToken = bytes.TrimSpace(token)
	return nil
}

// prune deletes the parts that the values have turned off. A webhook, above all, would go on changing or refusing pods.
func (c *Cluster) prune(ctx context.Context, values map[string]any, applied []string) error {
	all, _, err := c.kindsHere(ctx, values)
	if err != nil {
		return err
	}
	made, err := c.ask(ctx, "get", strings.Join(all, ","), "--selector="+label+"="+c.Name, "--output=name")
	if err != nil {
		return err
	}
	stale := slices.DeleteFunc(strings.Fields(string(made)), func(o string) bool { return slices.Contains(applied, o) })
	if len(stale) > 0 {
		_, err = c.run(ctx, nil, append([]string{"delete", "--ignore-not-found", "--wait=false"}, stale...)...)
	}
	return err
}
