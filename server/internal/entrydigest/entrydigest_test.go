package entrydigest

import (
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// A new field of an entry fails this test until it is either in the digest or listed as harmless.
func TestEveryFieldIsJudged(t *testing.T) {
	harmless := []string{
		"ID", "Selectors", "X509TTL", "JWTTTL", "CreatedAt", "ManagedBy", "AllowChosenNames", "Revision",
	}
	for _, field := range reflect.VisibleFields(reflect.TypeFor[identity.Entry]()) {
		e := identity.Entry{Admin: true}
		before := Of(&e)
		switch v := reflect.ValueOf(&e).Elem().FieldByIndex(field.Index); v.Kind() {
		case reflect.String:
			v.SetString("x")
		case reflect.Bool:
			v.SetBool(!v.Bool())
		case reflect.Int64:
			v.SetInt(1)
		case reflect.Uint64:
			v.SetUint(1)
		case reflect.Slice:
			v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		default:
			v.Set(reflect.ValueOf(time.Unix(1, 0)))
		}
		if same, want := Of(&e) == before, slices.Contains(harmless, field.Name); same != want {
			t.Errorf("a change of %s leaves the digest the same: %t, want %t", field.Name, same, want)
		}
	}
}

func TestDigestStays(t *testing.T) {
	e := &identity.Entry{
		SPIFFEID: "spiffe://example.org/web", Hint: "h", DNSNames: []string{"a", "b"}, JWTClaims: []string{"c=d"},
		ExpiresAt: time.Unix(2000000000, 5), Admin: true, Generation: 3, PowerGeneration: 4,
	}
	const want = "b79af1cc59c1a45e100596721608fcc3d9955f660838860ac2e87d45eb7b6967"
	if got := fmt.Sprintf("%x", Of(e)); got != want {
		t.Errorf("digest = %s, want %s, which agents have from other releases", got, want)
	}
}
