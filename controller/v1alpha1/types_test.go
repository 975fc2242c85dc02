package v1alpha1

import (
	"reflect"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

// fill gives every field a value, and every slice, map and pointer something to hold.
func fill(v reflect.Value) {
	switch v.Kind() {
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0))
	case reflect.Map:
		v.Set(reflect.MakeMap(v.Type()))
		key, value := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		fill(key)
		fill(value)
		v.SetMapIndex(key, value)
	case reflect.Struct:
		if v.Type() == reflect.TypeFor[time.Time]() {
			v.Set(reflect.ValueOf(time.Unix(1, 0)))
			return
		}
		for i := range v.NumField() {
			fill(v.Field(i))
		}
	case reflect.String:
		v.SetString("x")
	case reflect.Int, reflect.Int32, reflect.Int64:
		v.SetInt(1)
	case reflect.Bool:
		v.SetBool(true)
	}
}

// shared names what two values both point to.
func shared(path string, a, b reflect.Value) (out []string) {
	switch a.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Map:
		if a.Pointer() == b.Pointer() {
			return []string{path}
		}
	}
	switch a.Kind() {
	case reflect.Pointer:
		return shared(path, a.Elem(), b.Elem())
	case reflect.Slice:
		return shared(path+"[0]", a.Index(0), b.Index(0))
	case reflect.Struct:
		if a.Type() == reflect.TypeFor[metav1.Time]() {
			return nil // of which nobody changes the time zone
		}
		for i := range a.NumField() {
			out = append(out, shared(path+"."+a.Type().Field(i).Name, a.Field(i), b.Field(i))...)
		}
	}
	return out
}

// TestDeepCopy: a copy is whole, and changing it changes nothing else, whatever fields there will be.
func TestDeepCopy(t *testing.T) {
	checkCopy(t, &WorkloadIdentity{}, &WorkloadIdentity{})
	checkCopy(t, &Intention{}, &Intention{})
	checkCopy(t, &SecretSync{}, &SecretSync{})
}

func checkCopy(t *testing.T, in, empty runtime.Object) {
	fill(reflect.ValueOf(in).Elem())
	out := in.DeepCopyObject()
	if !reflect.DeepEqual(in, out) {
		t.Errorf("copied %+v\nto %+v", in, out)
	}
	if all := shared("", reflect.ValueOf(in).Elem(), reflect.ValueOf(out).Elem()); len(all) > 0 {
		t.Errorf("the copy shares %q", all)
	}
	if got := empty.DeepCopyObject(); !reflect.DeepEqual(got, empty) {
		t.Errorf("nothing is copied to %+v", got)
	}
}
