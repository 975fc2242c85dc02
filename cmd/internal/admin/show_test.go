package admin

import (
	"context"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

// notRecords lists the commands with a verb for records that print something else.
var notRecords = map[string]string{
	"token create":  "it prints the bare token",
	"secret put":    "it only confirms the new version",
	"identity show": "it is a report, which sums up many records",
}

// notShown has the reason for each field that a table may leave out. A path also covers the fields below it.
var notShown = map[string]string{
	"warnings": "they go to standard error",
	"report":   "it is worded as advice, in which the fields depend on each other",
	"bundle":   "it has keys, which are summed up, and fields that only agents and downstream clusters get",

	"status_unknown_because": "it is set only without a status",
	"versions.public_key":    "it is printed only if it is PEM",
	"clients.id":             "it is the end of the client's name",
	"clients.silent":         "the state of a deactivated client does not depend on it",
}

// warningsField matches the warnings in -o json, which may quote a field of another answer.
var warningsField = regexp.MustCompile(`(?s)"warnings": \[.*?\]`)

// TestNoFieldIsHidden changes each field of the member's answers in turn. If that changes what -o json prints for a
// record, it must change the table too.
func TestNoFieldIsHidden(t *testing.T) {
	m := startVaryingMember(t)
	tried := 0
	for _, c := range clidoc.Leaves(newRoot()) {
		printsRecord := slices.Contains([]string{"show", "create", "update"}, c.Name()) || c.HasAlias("create")
		isWalked := c.Flag("socket") != nil && !slices.Contains(notWalked, pathOf(c))
		if !printsRecord || !isWalked || notRecords[pathOf(c)] != "" {
			continue
		}
		run := func(format, changed string) string {
			m.change(changed)
			code, out, errOut := runAlone(t, walkArgs(c, "abc", format))
			if code != cli.ExitOK && changed == "" {
				t.Errorf("%s -o %s failed: %s", pathOf(c), format, errOut)
			}
			return warningsField.ReplaceAllString(out, "")
		}

		table, document := run("wide", ""), run("json", "")
		for _, field := range m.fieldsSent() {
			tried++
			if run("wide", field) == table && run("json", field) != document {
				t.Errorf("%s hides %s. It prints:\n%s", pathOf(c), field, table)
			}
		}
	}
	if tried < 400 {
		t.Errorf("only %d fields were tried", tried)
	}
}

// varyingMember sets every field of its answers, and gives one of them another value.
type varyingMember struct {
	mu      sync.Mutex
	changed string // as in "GetEntry hint"
	sent    map[string]bool
}

func startVaryingMember(t *testing.T) *varyingMember {
	m := &varyingMember{}
	serveMember(t, func(_ context.Context, method string, _, answer proto.Message) error {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.fill(answer.ProtoReflect(), path.Base(method)+" ", "")
		return nil
	})
	return m
}

func (m *varyingMember) change(field string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.changed, m.sent = field, map[string]bool{}
}

// fieldsSent returns the fields of the answers since the last change, without those of notShown.
func (m *varyingMember) fieldsSent() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Sorted(maps.Keys(m.sent))
}

func (m *varyingMember) fill(message protoreflect.Message, method, prefix string) {
	fields := message.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		name := prefix + string(f.Name())
		endsPages := f.Name() == "next" || f.Name() == "next_page_token"
		if endsPages || f.Name() == "nanos" {
			continue
		}

		switch {
		case f.IsMap():
			value := m.valueOf(f.MapValue(), method, name)
			message.Mutable(f).Map().Set(protoreflect.ValueOfString("key").MapKey(), value)
		case f.IsList() && f.Message() != nil:
			m.fill(message.Mutable(f).List().AppendMutable().Message(), method, name+".")
		case f.IsList():
			message.Mutable(f).List().Append(m.valueOf(f, method, name))
		case f.Message() != nil:
			m.fill(message.Mutable(f).Message(), method, name+".")
		default:
			message.Set(f, m.valueOf(f, method, name))
		}
	}
}

func (m *varyingMember) valueOf(f protoreflect.FieldDescriptor, method, name string) protoreflect.Value {
	isExcused := func(excused string) bool { return strings.Contains("."+name+".", "."+excused+".") }
	if !slices.ContainsFunc(slices.Collect(maps.Keys(notShown)), isExcused) {
		m.sent[method+name] = true
	}

	// As times, one number of seconds is in the future and one in the past, so that "in" and "ago" both change.
	text, seconds, number := "abc", int64(4e9), uint32(1)
	changed := method+name == m.changed
	if changed {
		text, seconds, number = "other", 1e9, 2
	}

	switch f.Kind() {
	case protoreflect.StringKind:
		return protoreflect.ValueOfString(text)
	case protoreflect.BytesKind:
		return protoreflect.ValueOfBytes([]byte(text))
	case protoreflect.BoolKind:
		return protoreflect.ValueOfBool(!changed)
	case protoreflect.Int64Kind:
		return protoreflect.ValueOfInt64(seconds)
	case protoreflect.Int32Kind:
		return protoreflect.ValueOfInt32(int32(number))
	case protoreflect.Uint32Kind:
		return protoreflect.ValueOfUint32(number)
	case protoreflect.Uint64Kind:
		return protoreflect.ValueOfUint64(uint64(number))
	}
	return f.Default()
}
