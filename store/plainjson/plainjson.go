// Package plainjson writes and reads the JSON of ordinary entries without reflection. Each new entry is encoded or
// decoded over a dozen times on its way to three members, and a start decodes all of them.
//
// It is only a short cut. Whatever a function accepts, encoding/json treats the same, byte for byte. For everything
// else (a rare field, a character that needs an escape, another order, a space) the function reports false, and the
// caller uses encoding/json. So members with and without it keep the same state.
package plainjson

import (
	"bytes"
	"encoding/json"
	"reflect"
	"slices"
	"strconv"
	"time"

	"countersign.io/countersign/identity"
)

// Entry encodes an entry. If created is not nil, it comes first, in a field of that name.
func Entry(created *uint64, e *identity.Entry) ([]byte, bool) {
	rest := *e // a field that this package does not know keeps its value
	rest.ID, rest.Selectors, rest.SPIFFEID, rest.X509TTL, rest.JWTTTL, rest.DNSNames = "", nil, "", 0, 0, nil
	rest.Hint, rest.CreatedAt, rest.ManagedBy, rest.Revision = "", time.Time{}, "", 0
	if len(e.Selectors) == 0 || e.X509TTL < 0 || e.JWTTTL < 0 || !reflect.ValueOf(&rest).Elem().IsZero() {
		return nil, false
	}
	w := writer{b: append(make([]byte, 0, 320), '{')}
	if created != nil {
		w.b = append(strconv.AppendUint(append(w.b, `"created":`...), *created, 10), ',')
	}
	w.text(`"id":`, e.ID)
	writeList(&w, `,"selectors":[`, e.Selectors)
	w.text(`,"spiffe_id":`, e.SPIFFEID)
	w.number(`,"x509_ttl":`, uint64(e.X509TTL))
	w.number(`,"jwt_ttl":`, uint64(e.JWTTTL))
	writeList(&w, `,"dns_names":[`, e.DNSNames)
	if e.Hint != "" {
		w.text(`,"hint":`, e.Hint)
	}
	w.time(`,"created_at":`, e.CreatedAt)
	if e.ManagedBy != "" {
		w.text(`,"managed_by":`, e.ManagedBy)
	}
	w.number(`,"revision":`, e.Revision)
	return append(w.b, '}'), !w.failed
}

// ParseEntry decodes what Entry wrote into an empty entry. It changes nothing if it reports false.
func ParseEntry(raw []byte, created *uint64, into *identity.Entry) bool {
	r := reader{b: raw}
	index, e := r.entry(created != nil)
	if !r.done() {
		return false
	}
	if *into = e; created != nil {
		*created = index
	}
	return true
}

func (r *reader) entry(withIndex bool) (index uint64, e identity.Entry) {
	r.need("{")
	if withIndex {
		index = r.number(`"created":`)
		r.need(",")
		r.failed = r.failed || index == 0
	}
	r.need(`"id":`)
	e.ID = string(r.quoted())
	e.Selectors = readList[identity.Selector](r, `,"selectors":[`)
	e.SPIFFEID = r.text(`,"spiffe_id":`)
	e.X509TTL = time.Duration(r.number(`,"x509_ttl":`))
	e.JWTTTL = time.Duration(r.number(`,"jwt_ttl":`))
	e.DNSNames = readList[string](r, `,"dns_names":[`)
	e.Hint = r.text(`,"hint":`)
	e.CreatedAt = r.time(`,"created_at":`)
	e.ManagedBy = r.text(`,"managed_by":`)
	e.Revision = r.number(`,"revision":`)
	r.need("}")
	return index, e
}

// Update encodes the data of the command that replaces an entry.
func Update(e *identity.Entry, ifRevision uint64) ([]byte, bool) {
	entry, ok := Entry(nil, e)
	w := writer{b: append(append(make([]byte, 0, 48+len(entry)), `{"entry":`...), entry...)}
	w.number(`,"if_revision":`, ifRevision)
	return append(w.b, '}'), ok
}

// ParseUpdate decodes what Update wrote.
func ParseUpdate(raw []byte) (e identity.Entry, ifRevision uint64, ok bool) {
	r := reader{b: raw}
	r.need(`{"entry":`)
	_, e = r.entry(false)
	ifRevision = r.number(`,"if_revision":`)
	r.need("}")
	return e, ifRevision, r.done()
}

// Command encodes the envelope of a command after prefix. data must come from json.Marshal, Entry or Update.
func Command(prefix byte, typ string, now time.Time, data []byte) ([]byte, bool) {
	w := writer{b: append(make([]byte, 0, 96+len(data)), prefix)}
	w.text(`{"type":`, typ)
	w.time(`,"time":`, now)
	return append(append(append(w.b, `,"data":`...), data...), '}'), !w.failed
}

// ParseCommand decodes an envelope. data is a part of raw.
func ParseCommand(raw []byte) (typ string, now time.Time, data []byte, ok bool) {
	r := reader{b: raw}
	r.need(`{"type":`)
	typ, now = string(r.quoted()), r.time(`,"time":`)
	r.need(`,"data":`)
	data, ok = lastObject(r.b)
	return typ, now, data, ok && !r.failed
}

// ParseSuccess returns the data of a result that has nothing else. data is a part of raw.
func ParseSuccess(raw []byte) (data []byte, ok bool) {
	if data, ok = bytes.CutPrefix(raw, []byte(`{"data":`)); !ok {
		return nil, false
	}
	return lastObject(data)
}

// maxData is too short for the nesting at which encoding/json gives up, and which the envelope would add to.
const maxData = 8 << 10

// lastObject takes one JSON object and the brace that ends the object around it.
func lastObject(b []byte) ([]byte, bool) {
	if len(b) > maxData || !bytes.HasPrefix(b, []byte("{")) || !bytes.HasSuffix(b, []byte("}}")) {
		return nil, false
	}
	b = b[:len(b)-1]
	r := reader{b: b}
	r.skipValue()
	return b, r.done() || json.Valid(b)
}

// plain reports whether encoding/json writes and reads the text as it is.
func plain[T ~string | ~[]byte](s T) bool {
	for i := range len(s) {
		if c := s[i]; c < ' ' || c > '~' || c == '"' || c == '\\' || c == '<' || c == '>' || c == '&' {
			return false
		}
	}
	return true
}

// writer appends fields. Each method takes the bytes that come before the value; all but text omit an empty value.
type writer struct {
	b      []byte
	failed bool
}

func (w *writer) text(before, s string) {
	w.failed = w.failed || !plain(s)
	w.b = append(append(append(append(w.b, before...), '"'), s...), '"')
}

func (w *writer) number(before string, n uint64) {
	if n != 0 {
		w.b = strconv.AppendUint(append(w.b, before...), n, 10)
	}
}

func (w *writer) time(before string, t time.Time) {
	if t.IsZero() {
		return
	}
	b, err := t.AppendText(append(append(w.b, before...), '"'))
	w.b, w.failed = append(b, '"'), w.failed || err != nil
}

func writeList[T ~string](w *writer, before string, list []T) {
	for _, s := range list {
		w.text(before, string(s))
		before = ","
	}
	if len(list) > 0 {
		w.b = append(w.b, ']')
	}
}

// reader consumes fields. A method that takes the bytes before a value returns the zero value if they are not next.
type reader struct {
	b      []byte
	failed bool
}

func (r *reader) next(s string) bool {
	if len(r.b) < len(s) || string(r.b[:len(s)]) != s {
		return false
	}
	r.b = r.b[len(s):]
	return true
}

func (r *reader) need(s string) { r.failed = !r.next(s) || r.failed }

// done reports whether all was read without a fault.
func (r *reader) done() bool { return !r.failed && len(r.b) == 0 }

// skipValue takes a plain text, a number, or an object or list of values that is not empty.
func (r *reader) skipValue() {
	switch {
	case r.next("{"):
		for more := true; more && !r.failed; more = r.next(",") {
			r.quoted()
			r.need(":")
			r.skipValue()
		}
		r.need("}")
	case r.next("["):
		for more := true; more && !r.failed; more = r.next(",") {
			r.skipValue()
		}
		r.need("]")
	case bytes.HasPrefix(r.b, []byte(`"`)):
		r.quoted()
	default:
		r.number("")
	}
}

func (r *reader) quoted() []byte {
	r.need(`"`)
	s, rest, ok := bytes.Cut(r.b, []byte(`"`))
	r.b, r.failed = rest, r.failed || !ok || !plain(s)
	return s
}

func (r *reader) text(before string) string {
	if !r.next(before) {
		return ""
	}
	return string(r.quoted())
}

// number takes 1 to 2^63-1.
func (r *reader) number(before string) uint64 {
	if !r.next(before) {
		return 0
	}
	rest := bytes.TrimLeft(r.b, "0123456789")
	n, err := strconv.ParseUint(string(r.b[:len(r.b)-len(rest)]), 10, 63)
	r.b, r.failed = rest, r.failed || err != nil || r.b[0] == '0'
	return n
}

func (r *reader) time(before string) (t time.Time) {
	if r.next(before) && t.UnmarshalText(r.quoted()) != nil {
		r.failed = true
	}
	return t
}

func readList[T ~string](r *reader, before string) []T {
	if !r.next(before) {
		return nil
	}
	list := make([]T, 0, 8)
	for more := true; more; more = r.next(",") {
		list = append(list, T(r.quoted()))
	}
	r.need("]")
	return slices.Clone(list)
}
