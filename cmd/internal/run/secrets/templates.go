package secrets

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/secrets/secrettemplate"
	"countersign.io/countersign/workloadapi/secrets"
)

// extension finds ".yaml" in "app.yaml" and in "app.yaml.tmpl".
var extension = regexp.MustCompile(`(\.[A-Za-z0-9]+)?(\.(tmpl|tpl|template))?$`)

// parseTemplates reads --template and --template-file. taken has the variables that other flags set.
func (s *Supply) parseTemplates(taken map[string]bool) error {
	split := func(flag, form, text string) (variable, rest string, _ error) {
		variable, rest, _ = strings.Cut(text, "=")
		if rest == "" || len(variable) > 128 || !isVariable.MatchString(variable) {
			return "", "", fmt.Errorf("%w: %s must have the form %s, with the environment variable first. Use "+
				"letters, digits and '_' in VARIABLE", identity.ErrInvalid, flag, form)
		}
		if taken[variable] {
			return "", "", fmt.Errorf("%w: two flags set the variable %s", identity.ErrInvalid, variable)
		}
		taken[variable] = true
		return variable, rest, nil
	}
	for _, arg := range s.flags.Templates {
		variable, text, err := split("--template", "'VARIABLE=TEXT'", arg)
		if err != nil {
			return err
		}
		placeholders, err := templateItems(variable, text, secrettemplate.MaxVariable)
		if err != nil {
			return fmt.Errorf("--template %s: %w", variable, err)
		}
		s.inEnv = append(s.inEnv, placeholders...)
	}
	for _, arg := range s.flags.TemplateFiles {
		variable, path, err := split("--template-file", "VARIABLE=PATH", arg)
		if err != nil {
			return err
		}
		text, err := input.ReadFile(path, secrettemplate.MaxBytes)
		if err != nil {
			return fmt.Errorf("%w: --template-file: %w", identity.ErrInvalid, err)
		}
		placeholders, err := templateItems(renderedName(variable, path), string(text), secrettemplate.MaxFile)
		if err != nil {
			return fmt.Errorf("--template-file %s: %w", path, err)
		}
		s.inFiles = append(s.inFiles, placeholders...)
	}
	return nil
}

// templateItems returns an item for each placeholder of a template.
func templateItems(key, text string, limit int) (items []secrets.Item, _ error) {
	t, err := secrettemplate.Parse(key, text, limit)
	if err != nil {
		return nil, err
	}
	for _, p := range t.Placeholders {
		selector := secrets.Selector{Name: p.Name, Field: p.Field}
		items = append(items, secrets.Item{Selector: selector, Key: p.Key, Placeholder: p})
	}
	return items, nil
}

// renderedName keeps the template's extension, because many programs choose their parser by it.
func renderedName(variable, path string) string {
	return variable + extension.FindStringSubmatch(path)[1]
}

// outputOf returns the key of the file or variable in which the program sees an item's value.
func outputOf(it secrets.Item) string {
	if it.Placeholder != nil {
		return it.Placeholder.Template.Key
	}
	return it.Key
}

// variableOf returns the variable that has an item's output, or the path of that output.
func variableOf(it secrets.Item) string {
	variable, _, _ := strings.Cut(outputOf(it), ".")
	return variable
}

// onePerOutput leaves out all but the first placeholder of each template.
func onePerOutput(items []secrets.Item) []secrets.Item {
	return slices.CompactFunc(slices.Clone(items), func(a, b secrets.Item) bool { return outputOf(a) == outputOf(b) })
}
