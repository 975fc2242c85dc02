package spire

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/internal/parse/textfile"
)

// entry is a registration entry as spire-server entry show prints it, or as entry create -data reads it.
type entry struct {
	ID            string     `json:"id"`
	SPIFFEID      id         `json:"spiffe_id"`
	Parent        id         `json:"parent_id"`
	Selectors     []selector `json:"-"` // see readEntry
	X509TTL       number     `json:"x509_svid_ttl"`
	JWTTTL        number     `json:"jwt_svid_ttl"`
	WITTTL        number     `json:"wit_svid_ttl"`
	DNSNames      []string   `json:"dns_names"`
	Hint          string     `json:"hint"`
	FederatesWith []string   `json:"federates_with"`
	Admin         bool       `json:"admin"`
	Downstream    bool       `json:"downstream"`
	StoreSVID     bool       `json:"store_svid"`
	ExpiresAt     number     `json:"expires_at"`
	CreatedAt     number     `json:"created_at"`
	Revision      number     `json:"revision_number"`
	Attributes    struct {
		NoPrefetch bool           `json:"disable_x509_svid_prefetch"`
		JTI        bool           `json:"jwt_svid_include_jti"`
		Unknown    map[string]any `json:",embed"`
	} `json:"additional_attributes"`

	// The names that entry create -data and old releases use.
	EntryID string `json:"entry_id"`
	Expiry  number `json:"entryExpiry"`
	TTL     number `json:"ttl"`

	position int      // in the file, from 1
	fault    string   // why the entry could not be read in full
	ignored  []string // the unknown fields, which are all unset
}

type selector struct {
	Type  string `json:"type"`
	Value string `json:"value"`
}

func (s selector) String() string { return s.Type + ":" + s.Value }

// id is a SPIFFE ID, written as a text or as its two parts.
type id struct{ spiffeid.ID }

func (i *id) UnmarshalJSON(raw []byte) (err error) {
	if string(raw) == "null" {
		return nil
	}

	var text string
	if json.Unmarshal(raw, &text) != nil {
		var parts struct {
			TrustDomain string `json:"trust_domain"`
			Path        string `json:"path"`
		}
		if json.Unmarshal(raw, &parts) != nil {
			return errors.New("a SPIFFE ID must be a string, or an object with trust_domain and path")
		}
		text = "spiffe://" + parts.TrustDomain + parts.Path
	}
	if i.ID, err = spiffeid.FromString(text); err != nil {
		return fmt.Errorf("SPIFFE ID %.200q: %w", redact(text), err)
	}
	return nil
}

// number is a count of seconds or a revision. The export has quotes around those with 64 bits.
type number int64

func (n *number) UnmarshalJSON(raw []byte) error {
	if string(raw) == "null" {
		return nil
	}
	const year9999 = 253402300799
	v, err := strconv.ParseInt(strings.TrimSuffix(strings.Trim(string(raw), `"`), ".0"), 10, 64)
	if err != nil || v < 0 || v > year9999 {
		return fmt.Errorf("%.40s is not a whole number of seconds", raw)
	}
	*n = number(v)
	return nil
}

// expiry returns when the entry ends, or the zero time.
func (e *entry) expiry() time.Time {
	if e.ExpiresAt == 0 {
		return time.Time{}
	}
	return time.Unix(int64(e.ExpiresAt), 0).UTC()
}

// name identifies the entry in a report.
func (e *entry) name() string {
	name := fmt.Sprintf("entry %.64s", cmp.Or(e.ID, strconv.Itoa(e.position)))
	if !e.SPIFFEID.IsZero() {
		name += " (" + redact(e.SPIFFEID.String()) + ")"
	}
	return name
}

// redact shortens the join token in an agent's ID. Until it is used, that token admits an agent to SPIRE.
func redact(text string) string {
	const marker, shown = "/spire/agent/join_token/", 8
	if before, token, ok := strings.Cut(text, marker); ok && len(token) > shown {
		return before + marker + token[:shown] + "..."
	}
	return text
}

const wantExport = `Use the output of "spire-server entry show -output json"`

// readExport fails for a file that is not a whole export. An entry that it cannot read gets a fault instead.
func readExport(data []byte) ([]*entry, error) {
	data, err := textfile.Decode(data)
	if err != nil {
		return nil, err
	}
	data = bytes.TrimRight(data, " \t\n")
	if len(data) == 0 {
		return nil, errors.New("the file is empty. " + wantExport)
	}
	type page struct {
		Entries []json.RawMessage `json:"entries"`
		Next    string            `json:"next_page_token"`
	}
	pages := make([]page, 1)
	if bytes.HasPrefix(bytes.TrimSpace(data), []byte("[")) { // releases before 1.15 may wrap the object in a list
		err = json.Unmarshal(data, &pages)
	} else {
		err = json.Unmarshal(data, &pages[0])
	}
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		line := 1 + bytes.Count(data[:syntax.Offset], []byte("\n"))
		err := json.NewDecoder(bytes.NewReader(data)).Decode(new(json.RawMessage))
		if errors.Is(err, io.ErrUnexpectedEOF) {
			return nil, fmt.Errorf("the file is cut off in line %d. Export the entries again", line)
		}
		return nil, fmt.Errorf("line %d is not JSON. %s", line, wantExport)
	}
	if err != nil || len(pages) == 0 || len(pages[0].Entries) == 0 {
		return nil, errors.New("the file has no list of entries. " + wantExport)
	}
	if pages[len(pages)-1].Next != "" {
		return nil, errors.New("the file has a next_page_token, so it contains only a part of the entries. " +
			wantExport)
	}
	var entries []*entry
	for _, p := range pages {
		for _, raw := range p.Entries {
			entries = append(entries, readEntry(raw, len(entries)+1))
		}
	}
	return entries, nil
}

func readEntry(raw []byte, position int) *entry {
	var written struct {
		entry
		Selectors []struct {
			selector
			Unknown map[string]any `json:",embed"`
		} `json:"selectors"`
		Unknown map[string]any `json:",embed"`
	}
	err := json.Unmarshal(raw, &written)
	e := &written.entry
	e.position = position

	err = cmp.Or(err, e.ignore(written.Unknown), e.ignore(e.Attributes.Unknown))
	for _, s := range written.Selectors {
		e.Selectors = append(e.Selectors, s.selector)
		err = cmp.Or(err, e.ignore(s.Unknown))
	}

	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		e.fault = fmt.Sprintf("%s cannot be of the type %s", cmp.Or(wrong.Field, "an entry"), wrong.Value)
	} else if err != nil {
		e.fault = fmt.Sprintf("%.400s", strings.TrimPrefix(err.Error(), "json: "))
	} else if e.SPIFFEID.IsZero() || e.Parent.IsZero() || len(e.Selectors) == 0 {
		e.fault = "the entry needs spiffe_id, parent_id and selectors"
	} else if slices.ContainsFunc(e.Selectors, func(s selector) bool { return strings.Contains(s.Type, ":") }) {
		e.fault = "a selector's type contains a colon, which is invalid in SPIRE"
	}
	e.ID, e.ExpiresAt, e.X509TTL = cmp.Or(e.ID, e.EntryID), cmp.Or(e.ExpiresAt, e.Expiry), cmp.Or(e.X509TTL, e.TTL)
	return e
}

// ignore accepts the fields of a later SPIRE if nobody has set them. An export prints every field of SPIRE's protobuf
// message, in which a zero value means the same as a missing field. Any other value may restrict the entry.
func (e *entry) ignore(unknown map[string]any) error {
	for _, name := range slices.Sorted(maps.Keys(unknown)) {
		if !isUnset(unknown[name]) {
			return fmt.Errorf("the unknown field %.80q is set, and may restrict the entry. If it does not, remove it "+
				"from the file", name)
		}
		e.ignored = append(e.ignored, name)
	}
	return nil
}

func isUnset(value any) bool {
	switch value := value.(type) {
	case []any:
		return len(value) == 0
	case map[string]any:
		for _, field := range value {
			if !isUnset(field) {
				return false
			}
		}
		return true
	}
	return slices.Contains([]any{nil, false, 0.0, "", "0"}, value) // a number with 64 bits has quotes
}
