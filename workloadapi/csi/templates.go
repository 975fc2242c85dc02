package csi

import (
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/secrettemplate"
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

// items checks the secrets and templates of a request or a record, and returns one item for each file.
func (w *wanted) items() ([]secrets.Item, error) {
	items, err := secretItems(w.Secrets)
	if err != nil {
		return nil, err
	}
	if len(w.Templates) > maxTemplates {
		return nil, fmt.Errorf("%w: the volume has too many templates (%d, the limit is %d)",
			identity.ErrInvalid, len(w.Templates), maxTemplates)
	}
	size, count := 0, len(items)
	for _, f := range w.Templates {
		t, err := f.parse(items)
		if err != nil {
			return nil, fmt.Errorf("volume attribute %s: %w", quote(templatePrefix+f.File), err)
		}
		selector := secrets.Selector{Name: secrettemplate.File, Field: f.Text}
		items = append(items, secrets.Item{Selector: selector, Key: f.File})
		count += len(t.Placeholders)
		size += len(f.Text)
	}
	if size > secrettemplate.MaxBytes { // so that the record stays below maxRecord
		return nil, fmt.Errorf("%w: the volume's templates are too large (%d bytes together, the limit is %d)",
			identity.ErrInvalid, size, secrettemplate.MaxBytes)
	}
	if count > secrets.MaxNames {
		return nil, fmt.Errorf("%w: the volume has too many secrets and placeholders (%d together, the limit is %d)",
			identity.ErrInvalid, count, secrets.MaxNames)
	}
	return items, nil
}

func (f templateFile) parse(otherFiles []secrets.Item) (*secrettemplate.Template, error) {
	if !isSecretFileName(f.File) {
		return nil, fmt.Errorf("%w: the file name is not allowed. Write %sFILE. %s",
			identity.ErrInvalid, templatePrefix, fileNameRule)
	}
	if slices.ContainsFunc(otherFiles, func(it secrets.Item) bool { return it.Key == f.File }) {
		return nil, fmt.Errorf("%w: the attribute %s already has a file of this name. Rename one of the two",
			identity.ErrInvalid, secretsAttribute)
	}
	return secrettemplate.Parse(secrettemplate.File, f.File, f.Text)
}
