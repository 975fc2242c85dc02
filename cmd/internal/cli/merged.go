package cli

import (
	"bytes"
	"fmt"
	"slices"
)

// Merged prints as one object with the fields of all its parts, in order. Each part must print as an object, and no
// two may have the same field.
type Merged []any

// MarshalJSON follows the rules of -o json for each part.
func (m Merged) MarshalJSON() ([]byte, error) {
	var fields [][]byte
	for _, part := range m {
		data, err := marshal(part)
		if err != nil {
			return nil, err
		}
		if data[0] != '{' {
			return nil, fmt.Errorf("internal error: a %T does not encode as a JSON object", part)
		}
		if inner := data[1 : len(data)-1]; len(inner) > 0 {
			fields = append(fields, inner)
		}
	}
	return slices.Concat([]byte("{"), bytes.Join(fields, []byte(",")), []byte("}")), nil
}
