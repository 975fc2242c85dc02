package secrets

import (
	"bytes"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/secrettemplate"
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
		t, placeholders, err := templateItems(secrettemplate.Variable, variable, text)
		if err != nil {
			return fmt.Errorf("--template %s: %w", variable, err)
		}
		s.envTemplates = append(s.envTemplates, t)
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
		t, placeholders, err := templateItems(secrettemplate.File, renderedName(variable, path), string(text))
		if err != nil {
			return fmt.Errorf("--template-file %s: %w", path, err)
		}
		s.fileTemplates = append(s.fileTemplates, t)
		s.inFiles = append(s.inFiles, placeholders...)
	}
	return nil
}

// templateItems returns the item that makes a Set render a template, and those that the Set then holds for it.
func templateItems(kind, key, text string) (whole secrets.Item, placeholders []secrets.Item, _ error) {
	t, err := secrettemplate.Parse(kind, key, text)
	if err != nil {
		return whole, nil, err
	}
	for _, p := range t.Placeholders {
		selector := secrets.Selector{Name: p.Name, Field: p.Field}
		placeholders = append(placeholders, secrets.Item{Selector: selector, Key: p.Key})
	}
	return secrets.Item{Selector: secrets.Selector{Name: kind, Field: text}, Key: key}, placeholders, nil
}

// renderedName keeps the template's extension, because many programs choose their parser by it.
func renderedName(variable, path string) string {
	return variable + extension.FindStringSubmatch(path)[1]
}

// variableOf returns the variable to which the key of a secret, a placeholder or a rendered file belongs.
func variableOf(key string) string {
	variable, _, _ := strings.Cut(strings.TrimPrefix(key, "."), ".")
	return variable
}

// templateVariables returns the rendered variables, and those with the paths of the rendered files.
func (s *Supply) templateVariables() (env []string, _ error) {
	values := s.env.Values()
	for _, t := range s.envTemplates {
		text := values[t.Key]
		if bytes.IndexByte(text, 0) >= 0 {
			return nil, fmt.Errorf("%w: --template %s: a secret has a NUL byte, so it cannot be put in an environment "+
				"variable. Use the encoding base64 instead of raw", identity.ErrInvalid, t.Key)
		}
		env = append(env, t.Key+"="+string(text))
	}
	for _, t := range s.fileTemplates {
		env = append(env, variableOf(t.Key)+"="+filepath.Join(s.folder.Dir, t.Key))
	}
	return env, nil
}
