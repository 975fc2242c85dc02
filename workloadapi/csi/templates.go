package csi

import (
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secrettemplate"
	"countersign.io/countersign/workloadapi/secrets"
)

const (
	templatePrefix = "template." // of an attribute; the name of the file follows
	maxTemplates   = 8
)

// templateFile is a file that is rendered from a template.
type templateFile struct {
	File string `json:"file"`
	Text string `json:"text"`
}

// items checks a request or a record, and returns an item for each single secret and each placeholder.
func (w *wanted) items() ([]secrets.Item, error) {
	items, err := secretItems(w.Secrets)
	if err != nil {
		return nil, err
	}
	if len(w.Templates) > maxTemplates {
		return nil, fmt.Errorf("%w: the volume has too many templates (%d, the limit is %d)",
			identity.ErrInvalid, len(w.Templates), maxTemplates)
	}
	size := 0
	for _, f := range w.Templates {
		t, err := f.parse(items)
		if err != nil {
			return nil, fmt.Errorf("volume attribute %s: %w", quote(templatePrefix+f.File), err)
		}
		for _, p := range t.Placeholders {
			selector := secrets.Selector{Name: p.Name, Field: p.Field}
			items = append(items, secrets.Item{Selector: selector, Key: p.Key, Placeholder: p})
		}
		size += len(f.Text)
	}
	if size > secrettemplate.MaxBytes { // so that the record stays below maxRecord
		return nil, fmt.Errorf("%w: the volume's templates are too large (%d bytes together, the limit is %d)",
			identity.ErrInvalid, size, secrettemplate.MaxBytes)
	}
	if len(items) > secrets.MaxNames {
		return nil, fmt.Errorf("%w: the volume has too many secrets and placeholders (%d together, the limit is %d)",
			identity.ErrInvalid, len(items), secrets.MaxNames)
	}
	return items, nil
}

func (f templateFile) parse(others []secrets.Item) (*secrettemplate.Template, error) {
	if !isSecretFileName(f.File) {
		return nil, fmt.Errorf("%w: the file name is not allowed. Write %sFILE. %s",
			identity.ErrInvalid, templatePrefix, fileNameRule)
	}
	sameFile := func(it secrets.Item) bool {
		return it.Key == f.File || (it.Placeholder != nil && it.Placeholder.Template.Key == f.File)
	}
	if slices.ContainsFunc(others, sameFile) {
		return nil, fmt.Errorf("%w: the attribute %s already has a file of this name. Rename one of the two",
			identity.ErrInvalid, secretsAttribute)
	}
	return secrettemplate.Parse(f.File, f.Text, secrettemplate.MaxFile)
}
