// Package deploy embeds the Helm chart and renders it as Helm does, for users without Helm and for tests. It contacts
// no cluster by itself.
package deploy

import (
	"bytes"
	"cmp"
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/template"

	"github.com/Masterminds/semver/v3"
	"github.com/Masterminds/sprig/v3"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/identity"
)

//go:embed all:chart keep.yaml
var files embed.FS

// Options are the inputs for rendering the chart.
type Options struct {
	Release     string         // Helm's release name; a label of all objects. Default countersign
	Namespace   string         // of members and agents. Default countersign
	KubeVersion string         // of the API server, such as 1.37.2. Default the oldest that the chart supports
	AppVersion  string         // the images' tag where the values name none. Default the chart's own
	Values      map[string]any // override the chart's values.yaml; null removes a value
	CRDs        bool           // include the CustomResourceDefinitions
	NewSpace    bool           // include the namespace, with the Pod Security label that the pods in it need
	// include the policy by which the API server refuses to delete the namespace and the definitions, unless the value
	// guard is false
	Keep bool
	Test bool // render only the pod of helm test
	// Cluster answers the chart's questions, as for helm install. nil: they find nothing, as with helm template.
	Cluster Cluster

	removing bool // the objects are only listed for deletion
}

// Cluster is the cluster for which the chart is rendered.
type Cluster interface {
	// Has reports whether the cluster serves "GROUP/VERSION", or "GROUP/VERSION/KIND".
	Has(api string) (bool, error)
	// Lookup is Helm's function of that name. It must return an empty map for what does not exist.
	Lookup(apiVersion, kind, namespace, name string) (map[string]any, error)
}

// chartFile is Chart.yaml, and the template's .Chart.
type chartFile struct {
	Name        string `json:"name"`
	Version     string `json:"version"`
	AppVersion  string `json:"appVersion"`
	KubeVersion string `json:"kubeVersion"`
}

// oldest is the first release of Kubernetes that the chart supports: its kubeVersion.
const oldest = "1.30.0"

// namespaceGuard is the name of the chart's policy, and of its binding, that keep the namespace from being deleted.
const namespaceGuard = "countersign-namespace"

// Render returns the objects as YAML documents, in the order in which Helm installs them, and byte for byte what helm
// template prints. An error wraps identity.ErrInvalid where the values are at fault, and names each of them.
func Render(o Options) ([]byte, error) {
	chart, values, err := prepare(&o)
	if err != nil {
		return nil, err
	}
	manifests, err := execute(&o, chart, values)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	if o.NewSpace && !o.Test {
		out.WriteString(namespaceOf(&o, values))
	}
	if o.CRDs && !o.Test {
		if err := writeCRDs(&out, chart); err != nil {
			return nil, err
		}
	}
	for _, m := range manifests {
		// keep.yaml guards a namespace that is rendered here, and says that removing its label is enough to delete it.
		if o.Keep && o.NewSpace && m.name == namespaceGuard {
			continue
		}
		if m.test == o.Test {
			fmt.Fprintf(&out, "---\n# Source: %s\n%s\n", m.source, m.text)
		}
	}
	if o.Keep && !o.Test && values["guard"] != false {
		raw, err := files.ReadFile("keep.yaml")
		if err != nil {
			return nil, fmt.Errorf("reading the embedded policy: %w", err)
		}
		out.WriteString("---\n")
		out.Write(raw)
	}
	return out.Bytes(), nil
}

// Warnings describes values that are valid but probably unintended. Helm shows the same after an installation.
func Warnings(o Options) (out []string) {
	_, values, err := prepare(&o)
	if err != nil {
		return nil // Render says it
	}
	m, _ := values["members"].(map[string]any)
	if n, err := strconv.Atoi(fmt.Sprint(m["replicas"])); err == nil && n%2 == 0 && m["enabled"] == true {
		out = append(out, fmt.Sprintf("members.replicas is %d, which tolerates no more failures than %d. Use an odd "+
			"number, such as %d or %d", n, n-1, n-1, n+1))
	}
	if enabled(values, "mesh") && !enabled(values, "members") && !enabled(values, "controller") &&
		!membersNearby(values) {
		out = append(out, "this installation does not serve the mesh's webhook, which needs members.enabled or "+
			"controller.enabled. Pods get a proxy only through \"countersign inject\"")
	}
	return out
}

// membersNearby is the template countersign.membersNearby: the agents' servers are in this cluster.
func membersNearby(values map[string]any) bool {
	agent, _ := values["agent"].(map[string]any)
	return regexp.MustCompile(`[\[ ]countersign\.[-a-z0-9]+\.svc[.:]`).MatchString(fmt.Sprint(agent["servers"]))
}

func enabled(values map[string]any, part string) bool {
	v, _ := values[part].(map[string]any)
	return v["enabled"] == true
}

// Removable lists by name, for kubectl delete, the objects that Render installs with the same options and whose
// deletion loses no data. It omits the namespace, which holds the members' volumes, and the definitions, which hold the
// resources. The order is the reverse of the installation's.
func Removable(o Options) ([]byte, error) {
	if d, _ := o.Values["trustDomain"].(string); d == "" { // no name depends on it
		o.Values = merge(o.Values, map[string]any{"trustDomain": "example.org"})
	}
	o.removing = true
	chart, values, err := prepare(&o)
	if err != nil {
		return nil, err
	}
	manifests, err := execute(&o, chart, values)
	if err != nil {
		return nil, err
	}
	// A webhook configuration that outlives its servers refuses every pod of the mesh's namespaces. So it goes even if
	// the values forget to say that the mesh was on.
	const webhook = "MutatingWebhookConfiguration"
	if (enabled(values, "members") || enabled(values, "controller")) && !enabled(values, "mesh") {
		manifests = append(manifests,
			manifest{apiVersion: "admissionregistration.k8s.io/v1", kind: webhook, name: "countersign-mesh"})
	}
	var out bytes.Buffer
	for _, m := range slices.Backward(manifests) {
		fmt.Fprintf(&out, "---\napiVersion: %s\nkind: %s\nmetadata: {name: %s", m.apiVersion, m.kind, m.name)
		if m.namespace != "" {
			fmt.Fprintf(&out, ", namespace: %s", m.namespace)
		}
		out.WriteString("}\n")
	}
	return out.Bytes(), nil
}

func prepare(o *Options) (*chartFile, map[string]any, error) {
	o.Release = cmp.Or(o.Release, "countersign")
	o.Namespace = cmp.Or(o.Namespace, "countersign")
	if !regexp.MustCompile(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$`).MatchString(o.Namespace) {
		return nil, nil, fmt.Errorf("%w: %q is not a valid namespace name", identity.ErrInvalid, o.Namespace)
	}
	var chart chartFile
	if err := decode("Chart.yaml", &chart); err != nil {
		return nil, nil, err
	}
	o.KubeVersion = cmp.Or(o.KubeVersion, oldest)
	v, err := semver.NewVersion(o.KubeVersion)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: %q is not a valid Kubernetes version (expected a version such as 1.37.2)",
			identity.ErrInvalid, o.KubeVersion)
	}
	if c, err := semver.NewConstraint(chart.KubeVersion); err != nil || !c.Check(v) {
		return nil, nil, fmt.Errorf("%w: Kubernetes %s is not supported. The chart requires %s",
			identity.ErrInvalid, o.KubeVersion, chart.KubeVersion)
	}
	o.KubeVersion = "v" + v.String()
	if o.AppVersion != "" {
		chart.AppVersion = o.AppVersion
	}
	values := map[string]any{}
	if err := decode("values.yaml", &values); err != nil {
		return nil, nil, err
	}
	values = merge(values, o.Values)
	if name, _ := values["namespaceOverride"].(string); name != "" {
		o.Namespace = name
	}
	return &chart, values, checkValues(values)
}

func decode(name string, into any) error {
	raw, err := files.ReadFile("chart/" + name)
	if err != nil {
		return fmt.Errorf("reading the embedded chart: %w", err)
	}
	if err := yaml.Unmarshal(raw, into); err != nil {
		return fmt.Errorf("reading the embedded chart's %s: %w", name, err)
	}
	return nil
}

// merge returns base overridden by over, and modifies neither. A list replaces a list, and null removes a value.
func merge(base, over map[string]any) map[string]any {
	out := make(map[string]any, len(base))
	for k, v := range base {
		if m, ok := v.(map[string]any); ok {
			v = merge(m, nil)
		}
		out[k] = v
	}
	for k, v := range over {
		below, isMap := out[k].(map[string]any)
		switch m, ok := v.(map[string]any); {
		case v == nil:
			delete(out, k)
		case ok && isMap:
			out[k] = merge(below, m)
		default:
			out[k] = v
		}
	}
	return out
}

// manifest is one object.
type manifest struct {
	source                            string // the template's name
	apiVersion, kind, name, namespace string
	test                              bool // of helm test
	text                              string
}

// execute renders every template, splits the output into objects, and sorts these as Helm does: by kind, and within one
// kind as they come in the order of the templates' names.
func execute(o *Options, chart *chartFile, values map[string]any) ([]manifest, error) {
	cluster := o.Cluster
	if cluster == nil {
		cluster = noCluster{}
	}
	t, names, err := parse(chart)
	if err != nil {
		return nil, err
	}
	t.Funcs(template.FuncMap{"lookup": cluster.Lookup})
	data := map[string]any{
		"Values": values, "Chart": chart, "Files": chartFiles{},
		"Capabilities": map[string]any{
			"KubeVersion": map[string]any{"Version": o.KubeVersion}, "APIVersions": cluster,
		},
		"Release": map[string]any{
			"Name": o.Release, "Namespace": o.Namespace, "Service": "Helm", "IsInstall": true,
			"IsUpgrade": false, "Revision": 1,
		},
	}
	var out []manifest
	for _, name := range names {
		if base := path.Base(name); strings.HasPrefix(base, "_") || base == "NOTES.txt" {
			continue
		}
		// Only output that installs members needs the choice of a seal key.
		if path.Base(name) == "seal.yaml" && (o.Test || o.removing) {
			continue
		}
		var text strings.Builder
		err := t.ExecuteTemplate(&text, name, data)
		if errors.Is(err, identity.ErrUnavailable) { // the cluster is at fault, and not the values
			return nil, fmt.Errorf("rendering the chart: %w", err)
		} else if err != nil {
			return nil, fmt.Errorf("%w: rendering the chart: %v", identity.ErrInvalid, err)
		}
		list, err := split(name, text.String())
		if err != nil {
			return nil, err
		}
		out = append(out, list...)
	}
	slices.SortStableFunc(out, func(a, b manifest) int { return compareKinds(a.kind, b.kind) })
	return out, nil
}

// chartFiles is the template's .Files.
type chartFiles struct{}

// Get returns a file of the chart.
func (chartFiles) Get(name string) (string, error) {
	raw, err := files.ReadFile("chart/" + name)
	return string(raw), err
}

// Glob returns the names of the files that match, as the keys of a map.
func (chartFiles) Glob(pattern string) (map[string]bool, error) {
	names, err := fs.Glob(files, "chart/"+pattern)
	out := map[string]bool{}
	for _, name := range names {
		out[strings.TrimPrefix(name, "chart/")] = true
	}
	return out, err
}

// noCluster has nothing. The values then say which extensions the cluster has.
type noCluster struct{}

func (noCluster) Has(string) (bool, error) { return false, nil }

func (noCluster) Lookup(_, _, _, _ string) (map[string]any, error) { return map[string]any{}, nil }

// parse reads the templates with the functions that they may use. The names that it returns are sorted.
func parse(chart *chartFile) (*template.Template, []string, error) {
	t := template.New("chart").Option("missingkey=zero")
	funcs := sprig.HermeticTxtFuncMap() // no environment, clock or randomness, so the same values give the same objects
	funcs["toYaml"] = func(v any) (string, error) {
		raw, err := yaml.Marshal(v)
		return strings.TrimSuffix(string(raw), "\n"), err
	}
	funcs["fromYaml"] = func(text string) (map[string]any, error) {
		out := map[string]any{}
		err := yaml.Unmarshal([]byte(text), &out)
		return out, err
	}
	funcs["lookup"] = noCluster{}.Lookup
	funcs["include"] = func(name string, data any) (string, error) {
		var text strings.Builder
		err := t.ExecuteTemplate(&text, name, data)
		return text.String(), err
	}
	t.Funcs(funcs)
	var names []string
	err := fs.WalkDir(files, "chart/templates", func(file string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		raw, err := files.ReadFile(file)
		if err != nil {
			return err
		}
		name := chart.Name + strings.TrimPrefix(file, "chart")
		names = append(names, name)
		_, err = t.New(name).Parse(string(raw))
		return err
	})
	if err != nil {
		return nil, nil, fmt.Errorf("reading the embedded chart's templates: %w", err)
	}
	slices.Sort(names)
	return t, names, nil
}

// split splits one template's output into objects.
func split(name, text string) ([]manifest, error) {
	var out []manifest
	for _, doc := range regexp.MustCompile(`(?:^|\s*\n)---\s*`).Split(strings.TrimSpace(text), -1) {
		doc = strings.TrimSpace(doc)
		if doc == "" {
			continue
		}
		var head struct {
			APIVersion string `json:"apiVersion"`
			Kind       string `json:"kind"`
			Metadata   struct {
				Name, Namespace string
				Annotations     map[string]string `json:"annotations"`
			} `json:"metadata"`
		}
		if err := yaml.Unmarshal([]byte(doc), &head); err != nil {
			return nil, fmt.Errorf("%w: the chart template %s renders invalid YAML with these values: %v",
				identity.ErrInvalid, name, err)
		}
		if head.Kind == "" {
			return nil, fmt.Errorf("the chart template %s renders an object without a kind: %w",
				name, errors.ErrUnsupported)
		}
		hook := head.Metadata.Annotations["helm.sh/hook"]
		if hook != "" && hook != "test" {
			return nil, fmt.Errorf("the chart template %s uses the Helm hook %q, but only test hooks are supported: %w",
				name, hook, errors.ErrUnsupported)
		}
		out = append(out, manifest{
			source: name, apiVersion: head.APIVersion, kind: head.Kind, name: head.Metadata.Name,
			namespace: head.Metadata.Namespace, test: hook == "test", text: doc,
		})
	}
	return out, nil
}

// compareKinds says which kind Helm installs first. Kinds that it does not know come last, by name.
func compareKinds(a, b string) int {
	order := []string{
		"PriorityClass", "Namespace", "NetworkPolicy", "ResourceQuota", "LimitRange", "PodDisruptionBudget",
		"ServiceAccount", "Secret", "ConfigMap",
		"StorageClass", "PersistentVolume", "PersistentVolumeClaim", "CustomResourceDefinition", "ClusterRole",
		"ClusterRoleBinding", "Role",
		"RoleBinding", "Service", "DaemonSet", "Pod", "Deployment", "StatefulSet", "Job", "CronJob",
	}
	rank := func(kind string) int {
		if i := slices.Index(order, kind); i >= 0 {
			return i
		}
		return len(order)
	}
	if d := rank(a) - rank(b); d != 0 || rank(a) < len(order) {
		return d
	}
	return strings.Compare(a, b)
}

func writeCRDs(out *bytes.Buffer, chart *chartFile) error {
	names, all, err := definitions()
	for i, raw := range all {
		fmt.Fprintf(out, "---\n# Source: %s\n%s\n", chart.Name+strings.TrimPrefix(names[i], "chart"), raw)
	}
	return err
}

// Definitions returns the CustomResourceDefinitions, one YAML document each.
func Definitions() ([][]byte, error) {
	_, all, err := definitions()
	return all, err
}

func definitions() (names []string, all [][]byte, err error) {
	if names, err = fs.Glob(files, "chart/crds/*.yaml"); err != nil {
		return nil, nil, err
	}
	for _, name := range names {
		raw, err := files.ReadFile(name)
		if err != nil {
			return nil, nil, fmt.Errorf("reading the embedded chart: %w", err)
		}
		all = append(all, raw)
	}
	return names, all, nil
}

// namespaceOf returns the Namespace object. Agents and pods on the host's network need the Pod Security level
// privileged; members do not.
func namespaceOf(o *Options, values map[string]any) string {
	level := "restricted"
	mesh, _ := values["mesh"].(map[string]any)
	webhook, _ := mesh["webhook"].(map[string]any)
	if enabled(values, "agent") || webhook["hostNetwork"] == true {
		level = "privileged"
	}
	return fmt.Sprintf(`---
apiVersion: v1
kind: Namespace
metadata:
  name: %s
  labels:
    app.kubernetes.io/part-of: countersign
    countersign.io/keep: "true"
    pod-security.kubernetes.io/enforce: %s
`, o.Namespace, level)
}
