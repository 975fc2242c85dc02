package diagnostics_test

import (
	"reflect"
	"strings"
	"testing"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/telemetry/diagnostics"
)

// fill gives every setting a value.
func fill(v reflect.Value) {
	switch v.Kind() {
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem())
	case reflect.Struct:
		for i := range v.NumField() {
			if v.Field(i).CanSet() {
				fill(v.Field(i))
			}
		}
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0))
	case reflect.Map:
		item := reflect.New(v.Type().Elem()).Elem()
		fill(item)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.ValueOf("0"), item)
	case reflect.String:
		v.SetString("https://me:s3cret@a.test/s3cret?s3cret")
	case reflect.Int, reflect.Int64:
		v.SetInt(1)
	}
}

// A name that is listed but unused could be given to a secret later.
func TestListedSettingsExist(t *testing.T) {
	exists := map[string]bool{}
	for _, c := range []any{&config.Server{}, &config.Agent{}} {
		fill(reflect.ValueOf(c).Elem())
		for key, value := range diagnostics.SettingsOf(c) {
			exists[strings.ReplaceAll(key, "[0]", "")] = true
			if text, _ := value.(string); strings.Contains(text, "s3cret") {
				t.Errorf("%s is shown as %s", key, text)
			}
		}
	}
	for _, name := range diagnostics.Listed() {
		if !exists[name] && !strings.HasPrefix(name, "--") {
			t.Errorf("%s is no setting: remove it from shown.go", name)
		}
	}
}
