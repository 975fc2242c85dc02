package controller

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"text/template"
	"text/template/parse"

	corev1 "k8s.io/api/core/v1"
)

// maxTemplateBytes is the limit of a SPIFFE ID.
const maxTemplateBytes = 2048

// spireTemplate is a Go template of a ClusterSPIFFEID. It runs in the leading member, so it may have no loop, variable
// or call that could take unbounded time or memory.
type spireTemplate struct {
	parsed *template.Template
	// perPod says that the result depends on more of a pod than an entry's placeholders can supply.
	perPod bool
}

// templateData has the fields that templates may use, under SPIRE's names.
type templateData struct {
	TrustDomain, ClusterName, ClusterDomain string

	PodMeta struct {
		Name, Namespace, UID string
		Labels, Annotations  map[string]string
	}
	PodSpec  struct{ ServiceAccountName, NodeName, Hostname, Subdomain string }
	NodeMeta struct{ Name string }
}

// templateFields says of each field of templateData whether it makes a template perPod.
var templateFields = map[string]bool{
	".TrustDomain": false, ".ClusterName": false, ".ClusterDomain": false,
	".PodMeta.Name": false, ".PodMeta.Namespace": false, ".PodMeta.UID": false, ".PodSpec.ServiceAccountName": false,
	".PodMeta.Labels": true, ".PodMeta.Annotations": true,
	".PodSpec.NodeName": true, ".PodSpec.Hostname": true, ".PodSpec.Subdomain": true, ".NodeMeta.Name": true,
}

var templateFunctions = []string{"index", "eq", "ne", "and", "or", "not"}

// forNamespace returns the data that stands for every pod of a namespace, with placeholders.
func (d templateData) forNamespace(namespace string) *templateData {
	d.PodMeta.Namespace, d.PodMeta.Name, d.PodMeta.UID = namespace, "{k8s:pod-name}", "{k8s:pod-uid}"
	d.PodSpec.ServiceAccountName = saPart
	return &d
}

func (d templateData) forPod(p *corev1.Pod) *templateData {
	d.PodMeta.Namespace, d.PodMeta.Name, d.PodMeta.UID = p.Namespace, p.Name, string(p.UID)
	d.PodMeta.Labels, d.PodMeta.Annotations = p.Labels, p.Annotations
	d.PodSpec.ServiceAccountName, d.PodSpec.Hostname = p.Spec.ServiceAccountName, p.Spec.Hostname
	d.PodSpec.Subdomain, d.PodSpec.NodeName, d.NodeMeta.Name = p.Spec.Subdomain, p.Spec.NodeName, p.Spec.NodeName
	return &d
}

func parseSPIRETemplate(text string) (*spireTemplate, error) {
	if len(text) > maxTemplateBytes {
		return nil, fmt.Errorf("the template is too long (%d bytes, the limit is %d)", len(text), maxTemplateBytes)
	}
	parsed, err := template.New("").Parse(text)
	switch {
	case err != nil:
		return nil, err
	case parsed.Tree == nil || len(parsed.Root.Nodes) == 0:
		return nil, errors.New("the template is empty")
	case len(parsed.Templates()) > 1:
		return nil, errors.New("the template actions define and block are not supported")
	}
	t := &spireTemplate{parsed: parsed}
	if err := t.inspect(parsed.Root); err != nil {
		return nil, err
	}
	return t, nil
}

// inspect refuses every node that it does not know, and sets perPod.
func (t *spireTemplate) inspect(node parse.Node) error {
	var below []parse.Node
	switch n := node.(type) {
	case *parse.ListNode:
		if n != nil { // an if without an else
			below = n.Nodes
		}
	case *parse.TextNode:
		if strings.ContainsAny(string(n.Text), "{}") { // an entry would take it for a placeholder
			return fmt.Errorf("the template text %.80q contains a single brace, which is not allowed", n.Text)
		}
	case *parse.ActionNode:
		below = []parse.Node{n.Pipe}
	case *parse.IfNode:
		t.perPod, below = true, []parse.Node{n.Pipe, n.List, n.ElseList}
	case *parse.PipeNode:
		if len(n.Decl) > 0 {
			return errors.New("variables are not supported")
		}
		for _, command := range n.Cmds {
			below = append(below, command.Args...)
		}
	case *parse.StringNode, *parse.BoolNode, *parse.NumberNode:
		t.perPod = true
	case *parse.IdentifierNode:
		if t.perPod = true; !slices.Contains(templateFunctions, n.Ident) {
			return fmt.Errorf("function %s is not supported in templates. Use only %s",
				n.Ident, strings.Join(templateFunctions, ", "))
		}
	case *parse.FieldNode: // a third part is the key of a label or annotation
		perPod, known := templateFields["."+strings.Join(n.Ident[:min(len(n.Ident), 2)], ".")]
		if !known {
			return fmt.Errorf("field %.80s is not supported in templates. docs/reference/spire.md#resources lists "+
				"the supported fields", n)
		}
		t.perPod = t.perPod || perPod
	default:
		return fmt.Errorf("%.80q is not supported in a template. Use only fields, \"if\", and the functions %s",
			node, strings.Join(templateFunctions, ", "))
	}
	for _, n := range below {
		if err := t.inspect(n); err != nil {
			return err
		}
	}
	return nil
}

func (t *spireTemplate) render(data *templateData) (string, error) {
	var out strings.Builder
	err := t.parsed.Execute(&out, data)
	return out.String(), err
}
