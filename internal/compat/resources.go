package main

import (
	"fmt"
	"os"
	"path/filepath"
)

// resources checks that the Kubernetes API server still accepts all resources that it accepted with the release's
// definitions. The check of the Go package misses this, because apidiff ignores the JSON names of fields.
func resources(released, current string) (findings []string, err error) {
	before, err := resourceSchemas(released)
	if err != nil {
		return nil, err
	}
	if len(before) == 0 {
		return nil, fmt.Errorf("found nothing to compare in %s", released)
	}
	after, err := resourceSchemas(current)
	if err != nil {
		return nil, err
	}
	for name, schema := range before {
		findings = append(findings, narrowed(name, schema, after[name])...)
	}
	return findings, nil
}

// resourceSchemas returns the schema of each served version of each resource.
func resourceSchemas(tree string) (object, error) {
	files, err := os.ReadDir(filepath.Join(tree, "deploy/chart/crds"))
	if err != nil {
		return nil, err
	}
	schemas := object{}
	for _, file := range files {
		var definition struct {
			Metadata struct{ Name string }
			Spec     struct {
				Versions []struct {
					Name   string
					Served bool
					Schema object
				}
			}
		}
		if err := readChartFile(tree, "crds/"+file.Name(), &definition); err != nil {
			return nil, err
		}
		for _, v := range definition.Spec.Versions {
			if v.Served {
				schemas[definition.Metadata.Name+"/"+v.Name] = v.Schema["openAPIV3Schema"]
			}
		}
	}
	return schemas, nil
}
