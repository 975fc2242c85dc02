package main

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"

	"go.yaml.in/yaml/v3"
)

type object = map[string]any

// readChartFile reads a YAML or JSON file of the chart.
func readChartFile(tree, name string, into any) error {
	file := filepath.Join(tree, "deploy/chart", name)
	data, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	if err := yaml.Unmarshal(data, into); err != nil {
		return fmt.Errorf("parsing %s: %w", file, err)
	}
	return nil
}

// chartDefaults lists the chart's values with their defaults.
func chartDefaults(tree string) (items []string, err error) {
	var walk func(prefix string, values object)
	walk = func(prefix string, values object) {
		for name, value := range values {
			if inner, ok := value.(object); ok {
				walk(prefix+name+".", inner)
			} else {
				items = append(items, fmt.Sprintf("%s%s (default %v)", prefix, name, value))
			}
		}
	}
	var values object
	err = readChartFile(tree, "values.yaml", &values)
	walk("", values)
	return items, err
}

// chartSchema checks that the chart still accepts all values that the released chart accepted.
func chartSchema(released, current string) ([]string, error) {
	var before, after object
	if err := readChartFile(released, "values.schema.json", &before); err != nil {
		return nil, err
	}
	if err := readChartFile(current, "values.schema.json", &after); err != nil {
		return nil, err
	}
	return narrowed("values", before, after), nil
}

// narrowed lists where one JSON schema may refuse what another accepted. A changed constraint that it cannot judge,
// such as a pattern, is listed too.
func narrowed(path string, before, after any) (findings []string) {
	if before == false || reflect.DeepEqual(before, after) {
		return nil
	}
	if after == nil || after == false {
		return []string{path + ": removed"}
	}
	was, _ := before.(object)
	is, _ := after.(object)
	oldProperties, _ := was["properties"].(object)
	newProperties, _ := is["properties"].(object)
	for name, schema := range oldProperties {
		findings = append(findings, narrowed(path+"."+name, schema, newProperties[name])...)
	}
	for keyword, value := range is {
		compatible := true
		switch keyword {
		case "properties", "title", "description":
		case "items", "additionalProperties":
			findings = append(findings, narrowed(path+".*", was[keyword], value)...)
		case "type", "enum", "anyOf":
			compatible = was[keyword] != nil && includes(value, was[keyword])
		case "required", "allOf":
			compatible = includes(was[keyword], value)
		default:
			compatible = reflect.DeepEqual(was[keyword], value)
		}
		if !compatible {
			findings = append(findings, fmt.Sprintf("%s: %s changed from %v to %v", path, keyword, was[keyword], value))
		}
	}
	return findings
}

// includes reports whether all has every item of some. A single value counts as a list of one.
func includes(all, some any) bool {
	list := func(v any) []any {
		if items, ok := v.([]any); ok {
			return items
		}
		return []any{v}
	}
	for _, item := range list(some) {
		if !slices.ContainsFunc(list(all), func(v any) bool { return reflect.DeepEqual(v, item) }) {
			return false
		}
	}
	return true
}
