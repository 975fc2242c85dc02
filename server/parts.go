package server

import (
	"errors"
	"fmt"
	"reflect"

	"countersign.io/countersign/identity"
)

// missingParts collects the parts that the wiring has left out.
type missingParts []error

func (m missingParts) err() error { return errors.Join(m...) }

// demand returns a service's configuration, and notes each function, pointer or interface in it that is nil, unless its
// field has the tag `part:"optional"`. The compiler accepts a struct with a forgotten field, and a service that is used
// before it is made. Either could turn a check off, so the member must not start.
func demand[C any](missing *missingParts, cfg C) C {
	for field, value := range reflect.ValueOf(cfg).Fields() {
		if isNil(value) && field.Tag.Get("part") != "optional" {
			*missing = append(*missing, fmt.Errorf("%w: %T.%s is not set. This is a bug in Countersign",
				identity.ErrInvalid, cfg, field.Name))
		}
	}
	return cfg
}

// isNil also finds a nil pointer inside an interface.
func isNil(v reflect.Value) bool {
	switch v.Kind() {
	case reflect.Interface:
		return v.IsNil() || isNil(v.Elem())
	case reflect.Func, reflect.Pointer:
		return v.IsNil()
	default:
		return false
	}
}
