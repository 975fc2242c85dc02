package cli

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// outputVariable sets the default of -o.
const outputVariable = "COUNTERSIGN_OUTPUT"

var formats = []string{"table", "wide", "name", "json", "yaml"}

// givesNames lists the verbs whose answer is one or more named things. Only they accept -o name.
var givesNames = []string{"list", "members", "show", "create", "update"}

// Warns is the annotation of a command whose description has a warning beyond its first sentences. The manual shows
// such a description whole.
const Warns = "warns"

// WritesMarkdown is the annotation of a command that also has -o markdown.
const WritesMarkdown = "markdown"

const markdown = "markdown"

// bareValue is the annotation that BareValue sets.
const bareValue = "bare-value"

// BareValue marks a command whose plain output is a value that scripts pass on, such as a token or a secret. It ignores
// the default format: a variable in somebody's profile must not turn a password into a JSON document.
func BareValue(cmd *cobra.Command) *cobra.Command {
	annotate(cmd, bareValue, "true")
	return cmd
}

func annotate(cmd *cobra.Command, key, value string) {
	if cmd.Annotations == nil {
		cmd.Annotations = map[string]string{}
	}
	cmd.Annotations[key] = value
}

// Output is the -o flag: parsing refuses an unknown format, before any work is done.
type Output struct {
	format    string
	selection *Selection
}

// Flag adds -o to a command.
func (o *Output) Flag(cmd *cobra.Command) {
	o.format = "table"
	cmd.PersistentFlags().VarP(o, "output", "o",
		"output format: table, wide, name, json or yaml; $"+outputVariable+" sets the default")
	ReadFlags(cmd.PersistentFlags(), AsWord, "output")
	_ = cmd.RegisterFlagCompletionFunc("output", cobra.FixedCompletions(formats, cobra.ShellCompDirectiveNoFileComp))
}

// String is the format.
func (o *Output) String() string { return o.format }

// Type names the flag's values in a command's help.
func (o *Output) Type() string { return "format" }

// Set takes the flag's value.
func (o *Output) Set(format string) error {
	if format = strings.ToLower(format); !slices.Contains(formats, format) && format != markdown {
		return errors.New("expected table, wide, name, json or yaml (or markdown for diff, apply and validate)")
	}
	o.format = format
	return nil
}

// JSON reports whether the output is for a program: JSON or YAML.
func (o *Output) JSON() bool { return o.format == "json" || o.format == "yaml" }

// Names reports whether the output is nothing but names.
func (o *Output) Names() bool { return o.format == "name" }

// Wide reports whether a person has asked for the details that the usual output leaves out.
func (o *Output) Wide() bool { return o.format == "wide" }

// Markdown reports whether the output is for a comment on a pull request.
func (o *Output) Markdown() bool { return o.format == markdown }

// settleFormats makes every command decide its format before it does any work.
func settleFormats(c *cobra.Command) {
	for _, sub := range c.Commands() {
		settleFormats(sub)
	}
	run, f := c.RunE, c.Flag("output")
	if run == nil || f == nil || c.HasSubCommands() {
		return
	}
	if o, ok := f.Value.(*Output); ok {
		c.RunE = func(c *cobra.Command, args []string) error {
			if err := o.settle(c, f.Changed); err != nil {
				return usage(c, err)
			}
			return run(c, args)
		}
	}
}

func (o *Output) settle(c *cobra.Command, given bool) error {
	if format := os.Getenv(outputVariable); !given && format != "" && c.Annotations[bareValue] == "" {
		if err := o.Set(format); err != nil {
			return fmt.Errorf("$%s is %.40q: %w", outputVariable, format, err)
		}
	}
	if o.Markdown() && c.Annotations[WritesMarkdown] == "" {
		if given {
			return errors.New("only diff, apply and validate support -o markdown. Use table, json or yaml")
		}
		o.format = "table"
	}
	dry, _ := c.Flags().GetBool("dry-run") // false without the flag
	named := slices.Contains(givesNames, c.Name()) || c.HasAlias("create")
	if !o.Names() || named && (given || !dry) {
		return nil
	}
	if given {
		return errors.New("this command does not support -o name. Use table, json or yaml")
	}
	o.format = "table" // a default must suit every command
	return nil
}

// Table is the human-readable form of an answer. Its cells may hold any text.
type Table struct {
	Header []string
	Rows   [][]string
	// Wide is how many columns at the end only -o wide shows.
	Wide int
	// Names is what -o name prints. If it is nil, that is the column ID or else the first, and without a header the
	// whole table.
	Names []string
	// Labels says that the first cell of each row is a label, which is printed as "Label:".
	Labels bool
	// Advice has the labels of the rows that end with one of our messages, which are laid out as with Messages. Other
	// rows may hold somebody's input, which must not be able to pose as a suggested command.
	// In a table with a header, it has the heading of one such column instead.
	Advice []string
	// Messages says that the last cell of each row is a message, whose suggested commands get their own lines.
	Messages bool
	// Describe returns the table for the record of one row. A list needs it only for a Selection of One.
	Describe func(row int) Table
}

// Print writes v, a proto message or a plain value, as json or yaml; or the table.
func (o *Output) Print(w io.Writer, v any, table func() Table) error {
	if o.selection != nil {
		document, t, err := o.selection.apply(v, table())
		if err != nil {
			return err
		}
		v, table = document, func() Table { return t }
	}
	if o.JSON() {
		return printDocument(w, v, o.format == "yaml")
	}
	t := table()
	if o.Names() && (t.Names != nil || t.Header != nil) {
		t = t.onlyNames()
	}
	// A tabwriter writes each cell by itself. kubectl exec and ssh carry standard error separately, so a later message
	// could then arrive in the middle of a row.
	whole := bufio.NewWriterSize(w, 64<<10)
	tw := tabwriter.NewWriter(whole, 0, 4, 2, ' ', 0)
	line := func(cells []string) {
		if t.Wide > 0 && !o.Wide() {
			cells = cells[:min(len(cells), len(t.Header)-t.Wide)]
		}
		safe := make([]string, len(cells))
		for i, cell := range cells {
			safe[i] = identity.Printable(cell)
		}
		fmt.Fprintln(tw, strings.Join(safe, "\t"))
	}
	if len(t.Header) > 0 {
		line(t.Header)
	}
	for _, r := range t.Rows {
		for _, cells := range t.layOut(r) {
			line(cells)
		}
	}
	if err := tw.Flush(); err != nil {
		return err
	}
	return whole.Flush()
}

// layOut returns the lines of one row.
func (t Table) layOut(row []string) (lines [][]string) {
	column := t.messageColumn(row)
	cells := slices.Clone(row)
	if t.Labels && len(row) > 1 {
		cells[0] = label(cells[0])
	}
	if column < 0 || column >= len(row) {
		return [][]string{cells}
	}
	for _, text := range prose.Lines(row[column]) {
		cells[column] = text
		lines = append(lines, cells)
		cells = make([]string, len(row))
	}
	return lines
}

// messageColumn returns the index of the row's cell that holds one of our messages, or -1.
func (t Table) messageColumn(row []string) int {
	isAdvice := func(name string) bool { return slices.Contains(t.Advice, name) }
	if t.Messages || (t.Labels && len(row) > 0 && isAdvice(row[0])) {
		return len(row) - 1
	}
	return slices.IndexFunc(t.Header, isAdvice)
}

// label keeps the indentation of its text. An empty text continues the row above, and stays empty.
func label(text string) string {
	i := strings.IndexFunc(text, unicode.IsLetter)
	if i < 0 {
		return text
	}
	first, size := utf8.DecodeRuneInString(text[i:])
	return text[:i] + string(unicode.ToUpper(first)) + strings.TrimSuffix(text[i+size:], ":") + ":"
}

func (t Table) onlyNames() (out Table) {
	for _, name := range t.Names {
		out.Rows = append(out.Rows, []string{name})
	}
	if t.Names != nil {
		return out
	}
	column := max(0, slices.Index(t.Header, "ID"))
	for _, r := range t.Rows {
		// A shorter row is a remark, and a dry run has no ID yet.
		if len(r) == len(t.Header) && cmp.Or(r[column], "-") != "-" {
			out.Rows = append(out.Rows, r[column:column+1])
		}
	}
	return out
}

// Messagef prints a confirmation, note or warning. It is like Linef, but gives each suggested command its own line.
func Messagef(w io.Writer, format string, args ...any) {
	for _, line := range prose.Lines(fmt.Sprintf(format, args...)) {
		Linef(w, "%s", line)
	}
}

// Linef prints one line. Its arguments cannot add another line, drive the terminal or reorder the text.
func Linef(w io.Writer, format string, args ...any) {
	fmt.Fprintln(w, identity.Printable(fmt.Sprintf(format, args...)))
}
