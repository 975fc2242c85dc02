package entryset

import (
	"math"
	"reflect"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// fill gives a field a value that is not zero. A field of a new kind fails here, and one that pack forgets fails below.
func fill(t *testing.T, field reflect.Value, n int) {
	t.Helper()
	switch field.Kind() {
	case reflect.String:
		field.SetString(strings.Repeat("ä\x00", n*n))
	case reflect.Bool:
		field.SetBool(true)
	case reflect.Int64:
		field.SetInt(math.MinInt64 + int64(n))
	case reflect.Uint64:
		field.SetUint(math.MaxUint64 - uint64(n))
	case reflect.Slice:
		field.Set(reflect.MakeSlice(field.Type(), 3, 3))
		fill(t, field.Index(0), n)
		fill(t, field.Index(2), n+1)
	default:
		field.Set(reflect.ValueOf(time.Date([]int{0, 1969, 9999}[n%3], 1, n, 0, 0, 0, n, time.UTC)))
	}
}

func TestEveryFieldSurvives(t *testing.T) {
	var all identity.Entry
	for i := range reflect.TypeOf(all).NumField() {
		var one identity.Entry
		for _, e := range []*identity.Entry{&one, &all} {
			fill(t, reflect.ValueOf(e).Elem().Field(i), i+1)
			p := pack(math.MaxUint64, e)
			if got := p.Entry(); !reflect.DeepEqual(got, e) || p.id() != e.ID || p.SPIFFEID() != e.SPIFFEID ||
				p.created() != math.MaxUint64 {
				t.Fatalf("with %s: got %+v, want %+v", reflect.TypeOf(all).Field(i).Name, got, e)
			}
		}
	}
}
