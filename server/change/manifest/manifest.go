// Package manifest is the file form of the configuration, which countersign export writes and countersign apply reads.
//
// A file holds lists of records. A record's value is the type that the store keeps, such as *identity.Entry, of which
// the file has the fields that kinds.go lists. Reading, writing, comparing and the JSON Schema all follow from that one
// table. A program that translates from another format builds the values, and passes them to Write.
package manifest

import (
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"fmt"
	"reflect"
	"regexp"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// The limits of all files together. They have room for all records that a cluster is meant to hold.
const (
	MaxRecords = 400_000
	MaxBytes   = 160 << 20
)

// Record is one record of a file.
type Record struct {
	Value  any      // a pointer to the type of one of Kinds
	Place  string   // FILE:LINE:COLUMN
	Delete bool     // Value has only its key, and the record is to be deleted
	Accept []string // the names of its warnings that do not stop a strict change; it is not stored
}

// maxPlace bounds the place of a record in a member's answers and audit records, in bytes.
const maxPlace = 256

// ShortPlace returns a place as a member repeats it: printable, and of a long one only the end, which has the file's
// name and the line.
func ShortPlace(place string) string {
	place = identity.Printable(place)
	if over := len(place) - maxPlace; over > 0 {
		return "..." + strings.ToValidUTF8(place[over+len("..."):], "")
	}
	return place
}

// Kind describes the file form of one type of record.
type Kind struct {
	Name string // of its list in a file
	Noun string // for one record

	defaults any // a record with the values of absent fields
	fields   []field
	// stored and unsent name the other fields of the type. Members set them, so they have no place in a file. An export
	// has only the stored ones, because a command refuses a field that its release does not know.
	stored, unsent []string
}

// field is one field of a record. The type's field with the same name in JSON decides what values it takes.
type field struct {
	name, doc string
	required  bool
	// narrows marks a list without which the record would give or deny more. An empty one is therefore a fault.
	narrows bool
	spell   func(string) string // accepts the spellings that the flag accepts
	choices []string            // for editors; members check the value
	fields  []field             // of a pointer to a struct
	none    bool                // the word none stands for the empty text
}

// KindOf returns the kind of a record's value, or nil.
func KindOf(value any) *Kind {
	for _, k := range Kinds() {
		if reflect.TypeOf(k.defaults) == reflect.TypeOf(value) {
			return k
		}
	}
	return nil
}

// newValue returns a pointer to a record with the defaults.
func (k *Kind) newValue() reflect.Value {
	v := reflect.New(reflect.TypeOf(k.defaults).Elem())
	v.Elem().Set(reflect.ValueOf(k.defaults).Elem())
	return v
}

func jsonName(f reflect.StructField) string {
	name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	return name
}

// fieldIndexes has the fields of each type of record and of its sections, by their names in JSON. Finding them anew for
// each record would cost as much as all else that is done with it.
var fieldIndexes = sync.OnceValue(indexKinds)

func indexKinds() map[reflect.Type]map[string][]int {
	all := map[reflect.Type]map[string][]int{}
	var add func(pointer reflect.Type, fields []field)
	add = func(pointer reflect.Type, fields []field) {
		all[pointer] = map[string][]int{}
		for _, f := range reflect.VisibleFields(pointer.Elem()) {
			if !f.Anonymous {
				all[pointer][jsonName(f)] = f.Index
			}
		}
		for _, f := range fields {
			if f.fields != nil {
				add(pointer.Elem().FieldByIndex(all[pointer][f.name]).Type, f.fields)
			}
		}
	}

	for _, k := range Kinds() {
		add(reflect.TypeOf(k.defaults), k.fields)
	}
	return all
}

// fieldOf returns a field of a pointer to a record or a section, by its name in JSON.
func fieldOf(value any, name string) reflect.Value {
	v := reflect.ValueOf(value)
	return v.Elem().FieldByIndex(fieldIndexes()[v.Type()][name])
}

// Owner points to a record's managed_by, which every kind has.
func Owner(value any) *string {
	return fieldOf(value, managedBy.name).Addr().Interface().(*string)
}

// Revision returns a record's revision, which every kind has. In a file only an intention can have one.
func Revision(value any) uint64 { return fieldOf(value, "revision").Uint() }

// Expired reports whether a record is of a kind that can end, and has.
func Expired(value any, now time.Time) bool {
	r, ok := value.(interface{ Expired(time.Time) bool })
	return ok && r.Expired(now)
}

var ownerName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._:-]*$`)

// CheckOwner refuses a name that cannot be that of an owner, such as that of a controller's resource.
func CheckOwner(name string) error {
	if len(name) > 128 || !ownerName.MatchString(name) {
		return fmt.Errorf("%w: owner %.80q is not a valid name. Set --owner to a name such as git or team-shop (up "+
			"to 128 letters, digits and the characters \"._:-\"). Names with a slash are reserved for the controller",
			identity.ErrInvalid, name)
	}
	return nil
}

// ForExport returns a copy of a stored record without the fields that members do not send.
func (k *Kind) ForExport(value any) any {
	out := k.newValue()
	out.Elem().Set(reflect.ValueOf(value).Elem())
	for _, name := range k.unsent {
		fieldOf(out.Interface(), name).SetZero()
	}
	return out.Interface()
}

// ToWire converts a record.
func (r Record) ToWire() (*adminv1.ManifestRecord, error) {
	raw, err := json.Marshal(r.Value)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %v", identity.ErrInvalid, r.Place, err)
	}
	return &adminv1.ManifestRecord{
		Kind: KindOf(r.Value).Name, Json: raw, Place: r.Place, Delete: r.Delete, AcceptWarnings: r.Accept,
	}, nil
}

// FromWire converts a record. It refuses a kind or a field of a later release, without which the record would have
// another meaning.
func FromWire(w *adminv1.ManifestRecord) (Record, error) {
	for _, k := range Kinds() {
		if k.Name != w.GetKind() {
			continue
		}
		value := reflect.New(reflect.TypeOf(k.defaults).Elem()).Interface()
		err := jsonv2.Unmarshal(w.Json, value, json.DefaultOptionsV1(), jsonv2.RejectUnknownMembers(true))
		if err != nil {
			return Record{}, fmt.Errorf("%w: cannot decode a record in %s (%.200v). Use the same release for the "+
				"command and the members", identity.ErrInvalid, k.Name, err)
		}
		return Record{value, w.Place, w.Delete, w.AcceptWarnings}, nil
	}
	return Record{}, fmt.Errorf("%w: unknown kind of record %.40q. Use the same release for the command and the "+
		"members",
		identity.ErrInvalid, w.GetKind())
}

// messageBytes is the size at which a message is full. Even a connection that began before its caller was an admin
// takes such a message.
const messageBytes = 48 << 10

// Send converts the records, and calls send with as many as fit into a message.
func Send(records []Record, send func([]*adminv1.ManifestRecord) error) error {
	var part []*adminv1.ManifestRecord
	size := 0
	for _, r := range records {
		w, err := r.ToWire()
		if err != nil {
			return err
		}
		n := proto.Size(w) + 8
		if size += n; size > messageBytes && len(part) > 0 {
			if err := send(part); err != nil {
				return err
			}
			part, size = nil, n
		}
		part = append(part, w)
	}
	return send(part)
}
