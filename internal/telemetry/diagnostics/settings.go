package diagnostics

import (
	"fmt"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/internal/telemetry/redact"
)

// hidden stands for a value, or the rest of one, that may be secret.
const hidden = "[hidden]"

// Settings holds a process's settings without secrets: those of its file by their paths, and flags as --name. It fails
// closed. Switches and durations are shown, but any other value only if shown.go lists its setting.
type Settings map[string]any

// SettingsOf reads the fields of a configuration that have a YAML key.
func SettingsOf(config any) Settings {
	s := Settings{}
	s.add("", "", reflect.ValueOf(config))
	return s
}

// Set adds a flag, unless its value is zero or empty.
func (s Settings) Set(name string, value any) { s.add(name, name, reflect.ValueOf(value)) }

// add stores v under key, which is path with the indexes of lists.
func (s Settings) add(path, key string, v reflect.Value) {
	if !v.IsValid() || v.IsZero() {
		return
	}
	switch v = reflect.Indirect(v); v.Kind() {
	case reflect.Struct:
		for _, f := range reflect.VisibleFields(v.Type()) {
			if name, _, _ := strings.Cut(f.Tag.Get("yaml"), ","); name != "" && name != "-" && f.IsExported() {
				s.add(join(path, name), join(key, name), v.FieldByIndex(f.Index))
			}
		}
	case reflect.Slice:
		if !listed(path) && v.Len() > 0 && v.Type().Elem().Kind() != reflect.Struct {
			s[key] = hidden // the length of a list of bytes says something too
			return
		}
		for i := range v.Len() {
			s.add(path, fmt.Sprintf("%s[%d]", key, i), v.Index(i))
		}
	case reflect.Map:
		if !listed(path) {
			s[key] = hidden
			return
		}
		for name, item := range v.Seq2() {
			s.add(path, fmt.Sprintf("%s[%v]", key, show(path, name)), item)
		}
	default:
		s[key] = show(path, v)
	}
}

func join(path, name string) string { return strings.TrimPrefix(path+"."+name, ".") }

func listed(path string) bool {
	return slices.Contains(shownWhole, path) || slices.Contains(shownOrigin, path)
}

func show(path string, v reflect.Value) any {
	switch {
	case v.Kind() == reflect.Bool:
		return v.Bool()
	case v.Type() == reflect.TypeFor[time.Duration]():
		return time.Duration(v.Int()).String()
	case !listed(path):
		return hidden
	case v.CanInt(), v.CanFloat():
		return v.Interface()
	case v.Kind() != reflect.String:
		return hidden
	case slices.Contains(shownOrigin, path):
		return redact.String(originOf(v.String()))
	case strings.ContainsAny(v.String(), "@?#"): // a URL's password or query, where no URL was expected
		return hidden
	}
	return redact.String(v.String())
}

// originOf keeps the scheme and host of a URI. Its path and query can hold a token as well as its user can.
func originOf(uri string) string {
	u, err := url.Parse(uri)
	switch {
	case strings.HasPrefix(uri, "/") && !strings.ContainsAny(uri, ":@?#"): // a folder in place of a bucket
		return uri
	case err != nil || u.Scheme == "" || u.Opaque != "" && strings.Contains(uri, "@"): // user:password@host
		return hidden
	case u.Host == "" || strings.Contains(uri, "@"): // a slash in a password would make its start look like a port
		return u.Scheme + ":" + hidden
	}
	origin := u.Scheme + "://" + u.Host
	if strings.TrimSuffix(uri, "/") != origin {
		origin += "/" + hidden
	}
	return origin
}
