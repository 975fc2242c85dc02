package manifest

import (
	"bytes"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/duration"
	"countersign.io/countersign/internal/parse/yamlfile"
	"countersign.io/countersign/mesh/rulefile"
)

const (
	// MaxFaults is how many faults are reported at once.
	MaxFaults = 1000
	// maxList exceeds the length of any valid list in a record.
	maxList = 1000
	// aliasGrowth is how much larger than a file the texts in it may be, once its aliases are followed.
	aliasGrowth = 100
	// maxDepth has room for a chain of a hundred records, each of which merges the one before.
	maxDepth = 400
)

// Input collects the records of several files. It checks their form; Check or a member checks their values.
type Input struct {
	Records []Record // those without faults
	Faults  yamlfile.Faults
	// AllowEmpty accepts a file without content, which is usually the trace of a failed command.
	AllowEmpty bool
}

// Read adds the records of a file. Besides lists by kind, it accepts all forms of package rulefile.
func (in *Input) Read(name string, data []byte) {
	in.Faults.Max = MaxFaults
	if n := len(in.Records) + countRecords(data); n > MaxRecords {
		in.Faults.Add(name, "the files contain more than %d records, which is the limit (found about %d)",
			MaxRecords, n)
		return
	}
	p := &parser{
		Reader: &yamlfile.Reader{Name: name, Faults: &in.Faults}, in: in,
		budget: min(aliasGrowth*len(data)+1<<20, 2*MaxBytes),
	}
	if p.Documents(data, p.document) && !in.AllowEmpty {
		p.Add(name, "the file is empty. If that is intended, add --allow-empty")
	}
}

// HasOtherKinds reports whether a file has a list that package rulefile cannot read, such as entries.
func HasOtherKinds(data []byte) (found bool) {
	keys := []string{"$schema"}
	for _, k := range Kinds() {
		if k != &intentions {
			keys = append(keys, k.Name)
		}
	}

	// The reader that the caller chooses reports the faults.
	p := &yamlfile.Reader{Faults: &yamlfile.Faults{}}
	p.Documents(data, func(n *yaml.Node) {
		found = found || slices.ContainsFunc(keys, func(key string) bool { return yamlfile.HasKey(n, key) })
	})
	return found
}

// countRecords counts the keys that each entry and each intention has once. The parser needs some 1.5 KiB for a record
// before it can count them.
func countRecords(data []byte) (n int) {
	for _, key := range []string{" spiffe_id:", "{spiffe_id:", `"spiffe_id":`, " from:", "{from:", `"from":`} {
		n += bytes.Count(data, []byte(key))
	}
	return n
}

type parser struct {
	*yamlfile.Reader
	in     *Input
	budget int // of bytes that records may still have
}

func (p *parser) document(n *yaml.Node) {
	each := func(k *Kind) func(*yaml.Node) {
		return func(n *yaml.Node) { p.List(n, MaxRecords, func(n *yaml.Node) { p.record(k, n) }) }
	}
	switch {
	case n.Kind == yaml.SequenceNode, yamlfile.HasKey(n, "from"), yamlfile.HasKey(n, "to"):
		each(&intentions)(n)
	case yamlfile.HasKey(n, "apiVersion"):
		p.Bad(n, "this is a Kubernetes resource, which this command cannot read. Use the format that \"countersign "+
			"export\" prints")
	default:
		lists := yamlfile.Fields{
			"$schema": func(*yaml.Node) {}, // for editors
			"delete":  func(n *yaml.Node) { p.List(n, MaxRecords, p.deletion) },
		}
		for _, k := range Kinds() {
			lists[k.Name] = each(k)
		}
		p.Mapping(n, lists)
	}
}

func (p *parser) deletion(n *yaml.Node) {
	before := len(p.Lines)
	if id := p.Word(n); p.charge(n) && len(p.Lines) == before {
		p.keep(n, Record{Value: &identity.Intention{ID: id}, Delete: true})
	}
}

func (p *parser) keep(n *yaml.Node, r Record) {
	if r.Place = p.Place(n); len(p.in.Records) == MaxRecords {
		p.Bad(n, "the files contain more than %d records, which is the limit", MaxRecords)
		return
	}
	p.in.Records = append(p.in.Records, r)
}

// charge takes a node's size from the budget, and reports whether it was enough.
func (p *parser) charge(n *yaml.Node) bool {
	var walk func(n *yaml.Node, depth int)
	walk = func(n *yaml.Node, depth int) {
		if p.budget -= 1 + len(n.Value); depth > maxDepth { // an alias within its own anchor
			p.budget = -1
		}
		if n.Alias != nil && p.budget >= 0 {
			walk(n.Alias, depth+1)
		}
		for i := 0; i < len(n.Content) && p.budget >= 0; i++ {
			walk(n.Content[i], depth+1)
		}
	}
	if p.budget < 0 {
		return false
	}
	if walk(n, 0); p.budget < 0 {
		p.Bad(n, "the YAML is nested too deeply, or its aliases expand to too much data")
	}
	return p.budget >= 0
}

func (p *parser) record(k *Kind, n *yaml.Node) {
	if !p.charge(n) {
		return
	}
	before, value := len(p.Lines), k.newValue().Interface()
	var accept []string
	if k == &intentions {
		var r identity.Intention
		r, accept = rulefile.ReadRule(p.Reader, n)
		value = &r
	} else {
		p.fields(k.fields, n, value, yamlfile.Fields{
			"accept": func(n *yaml.Node) { accept = rulefile.ReadAccept(p.Reader, n) },
		})
	}
	pairs, err := yamlfile.Pairs(n)
	for _, f := range k.fields {
		given := func(p yamlfile.Pair) bool { return p.Key.Value == f.name }
		if f.required && err == nil && n.Kind == yaml.MappingNode && !slices.ContainsFunc(pairs, given) {
			p.Bad(n, "this %s has no %s, which is required. %s", k.Noun, f.name, f.doc)
		}
	}
	if len(p.Lines) == before && !p.Full() {
		p.keep(n, Record{Value: value, Accept: accept})
	}
}

// fields reads a mapping into value. others has the readers of its other fields.
func (p *parser) fields(fields []field, n *yaml.Node, value any, others yamlfile.Fields) {
	given, known := make([]*yaml.Node, len(fields)), make(yamlfile.Fields, len(fields)+len(others))
	maps.Copy(known, others)
	for i := range fields {
		known[fields[i].name] = func(n *yaml.Node) { given[i] = n }
	}
	p.Mapping(n, known)

	for i, f := range fields { // in this order, because a bundle needs its trust domain
		if given[i] != nil {
			p.value(f, given[i], fieldOf(value, f.name), value)
		}
	}
}

// value reads one field of a record.
func (p *parser) value(f field, n *yaml.Node, to reflect.Value, record any) {
	switch v := to.Addr().Interface().(type) {
	case *bool:
		*v = p.Bool(n)
	case *time.Time:
		*v = p.Time(n)
	case *time.Duration:
		var err error
		if *v, err = duration.Parse(p.Text(n)); err != nil {
			p.Bad(n, "%s: %.200v", f.name, err)
		}
	case *[]byte:
		*v = p.content(f, n)
	case **identity.FederatedBundle:
		*v = p.bundle(f, n, record.(*identity.Federation).TrustDomain)
	default:
		p.byKind(f, n, to)
	}
}

// byKind reads a value whose type has no spelling of its own.
func (p *parser) byKind(f field, n *yaml.Node, to reflect.Value) {
	switch t := to.Type(); {
	case f.fields != nil:
		to.Set(reflect.New(t.Elem()))
		if !yamlfile.IsNull(n) { // an empty section is the same as {}
			p.fields(f.fields, n, to.Interface(), nil)
		}
	case to.CanInt(), to.CanUint():
		to.Set(reflect.ValueOf(p.Number(n, min(t.Bits(), 31), "a whole number")).Convert(t))
	case t.Kind() == reflect.String:
		to.SetString(p.text(f, n))
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.String:
		list := p.List
		if f.narrows {
			list = p.Restriction
		}
		list(n, maxList, func(n *yaml.Node) {
			to.Set(reflect.Append(to, reflect.ValueOf(p.text(f, n)).Convert(t.Elem())))
		})
	default:
		p.Bad(n, "this release cannot read %s", f.name) // TestEveryFieldHasItsPlace finds such a field
	}
}

func (p *parser) text(f field, n *yaml.Node) string {
	text := n.Value // exactly as Write quotes it
	if n.Style != yaml.DoubleQuotedStyle || text == "" {
		text = p.Word(n)
	}
	switch {
	case f.none && text == "none":
		return ""
	case f.spell != nil:
		return f.spell(text)
	}
	return text
}

// content reads a text of several lines exactly, because registrations are compared by their bytes.
func (p *parser) content(f field, n *yaml.Node) []byte {
	var text string
	if n.Kind != yaml.ScalarNode || n.Decode(&text) != nil || strings.TrimSpace(text) == "" {
		p.Bad(n, "%s must be the content of the file as text, for example on indented lines after \"%[1]s: |\"", f.name)
		return nil
	}
	if f.name != caPEM.name {
		return []byte(text)
	}
	if _, err := certfile.Clean([]byte(text)); err != nil {
		p.Bad(n, "%s: %v", f.name, err)
	}
	return pubkeys.Keys{CA: []byte(text)}.Public().CA
}

func (p *parser) bundle(f field, n *yaml.Node, trustDomain string) *identity.FederatedBundle {
	raw := p.content(f, n)
	td, err := spiffeid.TrustDomainFromString(trustDomain)
	if raw == nil || err != nil { // a member reports the trust domain
		return nil
	}
	b, err := federation.Parse(td, raw)
	if err != nil {
		p.Bad(n, "%s", Reason(err))
		return nil
	}
	if slices.SortFunc(b.X509, bytes.Compare); len(b.JWT) == 0 {
		b.JWT = nil // as it is stored
	}
	return &identity.FederatedBundle{Sequence: b.Sequence, RefreshHint: b.RefreshHint, X509: b.X509, JWT: b.JWT}
}

// Reason returns an error's text as one line, without the words that only say that the input is invalid.
func Reason(err error) string {
	return strings.NewReplacer(identity.ErrInvalid.Error()+": ", "", "\n", "; ").Replace(err.Error())
}
