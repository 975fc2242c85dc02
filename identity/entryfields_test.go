package identity_test

import (
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
)

// CheckEntry must limit each field that a caller can fill.
func TestEveryEntryFieldIsChecked(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	if err := identity.CheckEntry(td, entryfields.Plain()); err != nil {
		t.Fatalf("the plain entry is rejected: %v", err)
	}

	absurd := reflect.ValueOf(strings.Repeat("?", 1<<16))
	entryfields.Covered(t, entryfields.Exempt{
		entryfields.NotSent:                           entryfields.NotSentReason,
		"ID CreatedAt Revision":                       "a member sets them, or compares them with the stored entry",
		"Admin Downstream AllowChosenNames JWTUnique": "both values of a flag are valid",
		"ExpiresAt":                                   "CheckEntry does not know the time",
	}, func(field reflect.StructField) bool {
		e := entryfields.Plain()
		switch v := reflect.ValueOf(e).Elem().FieldByIndex(field.Index); {
		case v.Kind() == reflect.String:
			v.Set(absurd.Convert(v.Type()))
		case v.Kind() == reflect.Slice:
			v.Set(reflect.Append(v, absurd.Convert(v.Type().Elem())))
		case v.Type() == reflect.TypeFor[time.Duration]():
			v.SetInt(1 << 62)
		}
		return identity.CheckEntry(td, e) != nil
	})
}
