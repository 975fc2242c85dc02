package inject

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	yamlv3 "go.yaml.in/yaml/v3"
	kubejson "k8s.io/apimachinery/pkg/util/json"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/mesh"
)

// templates says where each built-in kind, by its API group, has its pod.
var templates = map[string]string{
	"/Pod": "", "/PodTemplate": "template", "/ReplicationController": "spec.template",
	"apps/Deployment": "spec.template", "apps/ReplicaSet": "spec.template", "apps/StatefulSet": "spec.template",
	"apps/DaemonSet": "spec.template", "batch/Job": "spec.template", "batch/CronJob": "spec.jobTemplate.spec.template",
}

var (
	separator = regexp.MustCompile(`(?m)^\x{FEFF}?---([ \t]+(#.*)?)?(\n|\z)`)
	yamlLine  = regexp.MustCompile(`line [0-9]+`)
)

// manifests is the work on one file.
type manifests struct {
	settings Settings
	pods     int
	warnings []string
}

// Manifests injects every pod and pod template of a file that kubectl apply would take: YAML documents, or JSON
// objects. Documents without a change keep their text; the others lose their comments and the order of their fields.
// The result is UTF-8 with Unix line ends. An error wraps identity.ErrInvalid, and names the document.
func Manifests(data []byte, s Settings) (out []byte, warnings []string, err error) {
	if data, err = textfile.Decode(data); err != nil {
		return nil, nil, fmt.Errorf("%w: reading the manifest: %w", identity.ErrInvalid, err)
	}
	if !utf8.Valid(data) {
		return nil, nil, fmt.Errorf("%w: the manifest is not valid text. Save it as UTF-8", identity.ErrInvalid)
	}
	text := string(data)
	if strings.TrimSpace(text) == "" {
		return nil, nil, fmt.Errorf("%w: the manifest is empty", identity.ErrInvalid)
	}
	m := &manifests{settings: s}
	if documents := splitJSON(text); documents != nil {
		out, err = m.injectJSON(documents)
	} else {
		out, err = m.injectYAML(text)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("%w: %s", identity.ErrInvalid, identity.Printable(err.Error()))
	}
	if m.pods == 0 {
		m.warn("the input", "nothing was injected, because there is no pod and no built-in kind with a pod template")
	}
	return out, m.warnings, nil
}

func (m *manifests) warn(where, text string) {
	m.warnings = append(m.warnings, identity.Printable(where+": "+text))
}

// splitJSON returns nil unless text is a series of JSON objects.
func splitJSON(text string) (documents [][]byte) {
	for dec := json.NewDecoder(strings.NewReader(text)); ; {
		var document json.RawMessage
		if err := dec.Decode(&document); errors.Is(err, io.EOF) {
			return documents
		} else if err != nil || document[0] != '{' {
			return nil
		}
		documents = append(documents, document)
	}
}

func (m *manifests) injectJSON(documents [][]byte) (out []byte, err error) {
	for i, document := range documents {
		changed, err := m.injectDocument(document, fmt.Sprintf("document %d", i+1))
		if err == nil && changed != nil {
			document, err = json.MarshalIndent(changed, "", "  ")
		}
		if err != nil {
			return nil, err
		}
		out = append(append(out, document...), '\n')
	}
	return out, nil
}

func (m *manifests) injectYAML(text string) (out []byte, err error) {
	start, line, number := 0, 1, 1
	for _, end := range append(separator.FindAllStringIndex(text, -1), []int{len(text), len(text)}) {
		document := []byte(strings.TrimPrefix(text[start:end[0]], "\uFEFF")) // of files that cat has joined
		where := fmt.Sprintf("document %d (line %d)", number, line)
		data, err := toJSON(document)
		if err != nil {
			return nil, fmt.Errorf("%s: %s", where, yamlLine.ReplaceAllStringFunc(err.Error(), func(s string) string {
				var n int
				_, _ = fmt.Sscanf(s, "line %d", &n) // the expression has checked the form
				return fmt.Sprintf("line %d", line+n-1)
			}))
		}
		if string(data) != "null" {
			number++
			changed, err := m.injectDocument(data, where)
			if err == nil && changed != nil {
				document, err = yaml.Marshal(changed)
			}
			if err != nil {
				return nil, err
			}
		}
		out = append(append(out, document...), strings.TrimPrefix(text[end[0]:end[1]], "\uFEFF")...)
		start, line = end[1], line+strings.Count(text[start:end[1]], "\n")
	}
	return out, nil
}

// toJSON reads one document as kubectl does, by YAML 1.1. That parser silently drops whatever follows the first
// document, and the first of two equal keys, so a stricter one looks first.
func toJSON(document []byte) ([]byte, error) {
	dec := yamlv3.NewDecoder(bytes.NewReader(document))
	if err := dec.Decode(new(any)); err != nil && !errors.Is(err, io.EOF) {
		return nil, errors.New(strings.Join(strings.Fields(err.Error()), " "))
	}
	if err := dec.Decode(new(any)); !errors.Is(err, io.EOF) {
		return nil, errors.New("unexpected content after the end of the YAML document. Separate documents with --- " +
			"on a line of its own")
	}
	return yaml.YAMLToJSON(document)
}

// injectDocument returns nil if the document stays as it is.
func (m *manifests) injectDocument(data []byte, where string) (object, error) {
	var o object
	if kubejson.Unmarshal(data, &o) != nil {
		return nil, fmt.Errorf("%s must be a Kubernetes object, with apiVersion and kind", where)
	}
	if changed, err := m.injectObject(o, nil, where); !changed {
		return nil, err
	}
	return o, nil
}

// injectObject edits o, which may be an item of list.
func (m *manifests) injectObject(o, list object, where string) (changed bool, err error) {
	kind, version := text(o, "kind"), text(o, "apiVersion")
	if kind == "" && version == "" { // as in a PodList of the API server
		kind, version = strings.TrimSuffix(text(list, "kind"), "List"), text(list, "apiVersion")
	}
	if kind == "" || version == "" {
		return false, fmt.Errorf("%s is not a Kubernetes object, because apiVersion or kind is missing", where)
	}
	if strings.HasSuffix(kind, "List") && items(o, "items") != nil {
		if list != nil {
			return false, fmt.Errorf("%s is a list within a list, which is not supported. Move its items to the "+
				"outer list", where)
		}
		for i, v := range items(o, "items") {
			item, _ := v.(object)
			one, err := m.injectObject(item, o, fmt.Sprintf("%s, item %d", where, i+1))
			if err != nil {
				return false, err
			}
			changed = changed || one
		}
		return changed, nil
	}
	metadata := child(o, "metadata")
	where = strings.TrimSpace(fmt.Sprintf("%s, %.63s %.253s", where, kind, text(metadata, "name")))
	group := version[:max(0, strings.Index(version, "/"))]
	path, ok := templates[group+"/"+kind]
	if !ok {
		return false, m.checkOther(o, group+"/"+kind, where)
	}
	template := o
	if path != "" {
		for key := range strings.SplitSeq(path, ".") {
			template = child(template, key)
		}
		for _, name := range podAnnotations {
			if child(metadata, "annotations")[name] != nil {
				m.warn(where, "annotation "+name+" has no effect outside the pod template. Move it to "+path+
					".metadata")
			}
		}
		where += ", " + path
	}
	m.pods++
	s := m.settings
	if len(s.HookKey) > 0 { // whoever may read one workload must not learn the paths of another
		s.HookKey = derive(s.HookKey, kind+"/"+text(metadata, "namespace")+"/"+text(metadata, "name"))
	}
	result, err := Pod(encode(template), s)
	if err != nil {
		return false, fmt.Errorf("%s: %w", where, err)
	}
	if result.random {
		m.warn(where, "HTTP lifecycle hooks get a new random path each time you inject, so each apply replaces the "+
			"pods. Give --hook-key to keep the paths stable")
	}
	for _, warning := range result.Warnings {
		m.warn(where, warning)
	}
	if result.Spec != nil {
		template["spec"] = result.Spec
	}
	return result.Spec != nil, nil
}

// checkOther looks at an object that is not injected.
func (m *manifests) checkOther(o object, kind, where string) error {
	labels := child(child(o, "metadata"), "labels")
	if value, ok := labels[mesh.Label]; ok && kind == "/Namespace" && !isMode(text(labels, mesh.Label)) {
		return fmt.Errorf("%s: label %s is %.70q. Set it to %s or %s, or remove the label",
			where, mesh.Label, fmt.Sprint(value), mesh.Permissive, mesh.Strict)
	}
	spec := child(o, "spec")
	if spec["containers"] != nil || child(child(spec, "template"), "spec")["containers"] != nil {
		m.warn(where, "not injected, because this is not a built-in workload kind. Only the webhook can add a proxy "+
			"to its pods")
	}
	return nil
}

// text returns "" if the field is missing or is no string.
func text(o object, key string) string {
	v, _ := o[key].(string)
	return v
}
