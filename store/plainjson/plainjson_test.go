package plainjson

import (
	"bytes"
	"encoding/json"
	"reflect"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

type record struct {
	Created uint64 `json:"created"`
	identity.Entry
}

type update struct {
	Entry      identity.Entry `json:"entry"`
	IfRevision uint64         `json:"if_revision,omitempty"`
}

type command struct {
	Type string          `json:"type"`
	Time time.Time       `json:"time,omitzero"`
	Data json.RawMessage `json:"data"`
}

const (
	short = `"id":"a","selectors":["k8s:ns:x"],"spiffe_id":"spiffe://example.org/{k8s:ns}"`
	full  = `"id":"a","selectors":["a","b"],"spiffe_id":"s","x509_ttl":1,"jwt_ttl":20,"dns_names":["d"],"hint":"h",` +
		`"created_at":"2026-01-02T03:04:05.6Z","managed_by":"m","revision":9`
)

// samples says of each text whether a short cut reads it.
var samples = map[string]bool{
	`{` + short + `}`: true, `{` + full + `}`: true, `{"created":3,` + full + `}`: true,
	`{"type":"t","data":{}}`: true, `{"data":{"a":[1]}}`: true,
	`{"type":"t","time":"2026-01-02T03:04:05+01:00","data":{` + short + `}}`: true,

	``: false, `{` + short: false, `{` + short + `} `: false, `{` + short + `}{}`: false, `{,` + short + `}`: false,
	`{` + short + `,"admin":true}`: false, `{` + short + `,"new":1}`: false, `{` + short + `,"id":"b"}`: false,
	`{` + short + `,"hint":"\u0041"}`: false, `{` + short + `,"hint":"<é"}`: false,
	`{` + short + `,"hint":null}`: false, `{` + short + `,"revision":`: false,
	`{` + short + `,"revision":01}`: false, `{` + short + `,"revision":1e3}`: false,
	`{` + short + `,"jwt_ttl":-1}`: false, `{` + short + `,"jwt_ttl":9223372036854775808}`: false,
	`{` + short + `,"dns_names":[]}`: false, `{` + short + `,"dns_names":["a",]}`: false,
	`{` + short + `,"created_at":"noon"}`: false, `{` + short + `,"expires_at":"2026-01-02T03:04:05Z"}`: false,
	`{"type":"t","data":{},"data":{}}`: false, `{"type":"t","data":{"a":}}`: false, `{"data":{},"code":{}}`: false,
	`{"entry":{` + short + `}}`: true, `{"entry":{` + full + `},"if_revision":9}`: true,
	`{"entry":{` + short + `},"if_revision":-9}`: false, `{"entry":{` + short + `},"new":1}`: false,
	`{"entry":{` + short + `,"admin":true},"if_revision":9}`: false, `{"entry":{` + short + `}`: false,
	`{"type":"t","data":{"entry":{` + full + `},"if_revision":9}}`: true, `{"data":{"a":{"b":1}}`: false,
	`{"data":{` + full + `}}`: true, `{"data":{"a":0,"b":[]}}`: true,
	`{"data":{"a":01}}`: false, `{"data":{"a":1,}}`: false, `{"data":{"a":["b",]}}`: false,
	`{"data":{"a":["b"}}`: false,
	`{"data":{"a":"b\"}}`: false, `{"data":{"a""b"}}`: false, `{"data":{"a":1},"code":{"a":1}}`: false,
}

// agree fails if a short cut and encoding/json differ on raw, or on what it decodes to. It reports whether one read it.
func agree(t *testing.T, raw []byte) (read bool) {
	same := func(got, want any) {
		t.Helper()
		read = true
		d := json.NewDecoder(bytes.NewReader(raw))
		d.DisallowUnknownFields()
		if err := d.Decode(want); err != nil || !json.Valid(raw) || !reflect.DeepEqual(got, want) {
			t.Errorf("%q is %+v, want %+v, %v", raw, got, want, err)
		}
	}
	writes := func(v any, got []byte, ok bool) {
		t.Helper()
		if want, err := json.Marshal(v); ok && (err != nil || !bytes.Equal(got, want)) {
			t.Errorf("wrote %q, want %q, %v", got, want, err)
		}
	}
	if e := new(identity.Entry); ParseEntry(raw, nil, e) {
		same(e, new(identity.Entry))
	}
	if r := new(record); ParseEntry(raw, &r.Created, &r.Entry) {
		same(r, new(record))
	}
	if e, ifRevision, ok := ParseUpdate(raw); ok {
		same(&update{e, ifRevision}, new(update))
	}
	if u := new(update); json.Unmarshal(raw, u) == nil {
		got, ok := Update(&u.Entry, u.IfRevision)
		writes(u, got, ok)
	}
	if typ, now, data, ok := ParseCommand(raw); ok {
		same(&command{typ, now, data}, new(command))
		got, ok := Command(' ', typ, now, []byte("{}"))
		writes(command{typ, now, []byte("{}")}, got[1:], ok)
	}
	if data, ok := ParseSuccess(raw); ok {
		same(&command{Data: data}, new(command))
	}
	if r := new(record); json.Unmarshal(raw, r) == nil {
		got, ok := Entry(&r.Created, &r.Entry)
		writes(r, got, ok)
		got, ok = Entry(nil, &r.Entry)
		writes(r.Entry, got, ok)
	}
	return read
}

func TestShortCuts(t *testing.T) {
	for raw, want := range samples {
		if got := agree(t, []byte(raw)); got != want {
			t.Errorf("%s: read %v, want %v", raw, got, want)
		}
	}
	var e identity.Entry
	ParseEntry([]byte(`{`+full+`}`), nil, &e)
	if _, ok := Entry(nil, &e); !ok {
		t.Error("an ordinary entry is not written")
	}
	if _, ok := Update(&e, 9); !ok {
		t.Error("an ordinary update is not written")
	}
	e.CreatedAt = e.CreatedAt.AddDate(9000, 0, 0)
	if got, ok := Entry(nil, &e); ok {
		t.Errorf("wrote a year that JSON cannot have: %s", got)
	}
}

func FuzzShortCuts(f *testing.F) {
	for raw := range samples {
		f.Add([]byte(raw))
	}
	f.Fuzz(func(t *testing.T, raw []byte) { agree(t, raw) })
}
