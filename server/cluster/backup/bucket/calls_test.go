package bucket

import (
	"reflect"
	"testing"

	"github.com/minio/minio-go/v7"
)

// The test follows types as the linker does; see calls.
func TestReflectionDoesNotReachTheClient(t *testing.T) {
	seen := map[reflect.Type]bool{}
	var visit func(reflect.Type)
	visit = func(typ reflect.Type) {
		if seen[typ] {
			return
		}
		seen[typ] = true
		switch typ.Kind() {
		case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map, reflect.Chan:
			visit(typ.Elem())
		case reflect.Struct:
			for f := range typ.Fields() {
				visit(f.Type)
			}
		case reflect.Func:
			for in := range typ.Ins() {
				visit(in)
			}
			for out := range typ.Outs() {
				visit(out)
			}
		}
	}
	visit(reflect.TypeFor[Upload]())
	visit(reflect.TypeFor[Object]())
	if !seen[reflect.TypeFor[minio.ObjectInfo]()] || seen[reflect.TypeFor[minio.Client]()] {
		t.Error("the client must be held by calls alone, or the program grows by more than a megabyte")
	}
}
