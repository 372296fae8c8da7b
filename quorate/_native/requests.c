/* Parses send headers in the form that stock clients write. Python parses all others: see
   quorate/remoting/fast_headers.py. */

#include "requests.h"
#ifdef __SSE2__
#include <emmintrin.h>
#endif

#define SEND_MESSAGE_V2 310
#define SEND_BATCH_MESSAGE 320
#define SYS_FLAGS 0x703 /* compression and multi-tag */

/* The value of a header member or field: a string or a number. */
typedef struct {
    Text text;
    int is_number, has_escapes;
} Value;

#define LETTER(letter) (1u << ((letter) - 'a'))
#define NEEDED (LETTER('a') | LETTER('b') | LETTER('e') | LETTER('f') | LETTER('g') | LETTER('h') | LETTER('i'))

/* Parse an integer of up to `bits` bits in Java's format. */
static int read_number(Text text, int bits, int64_t *number)
{
    size_t at = text.length && text.start[0] == '-';
    if (at == text.length || text.length - at > 18 || (text.start[at] == '0' && text.length > 1))
        return 0;
    int64_t value = 0;
    for (size_t i = at; i < text.length; i++) {
        if (text.start[i] < '0' || text.start[i] > '9')
            return 0;
        value = 10 * value + text.start[i] - '0';
    }
    *number = at ? -value : value;
    return bits == 64 || (*number >= INT32_MIN && *number <= INT32_MAX);
}

/* Store one header field; a repeated name keeps its last value. Returns 0 if the field needs the Python decoder. */
__attribute__((always_inline)) static inline int note_field(Request *request, Text name, Value value)
{
    int64_t ignored;
    if (value.has_escapes && !is_text(name, "i", 1))
        return 0;
    if (request->fields && request->field_count < FIELDS_MAX)
        request->fields[request->field_count] = (Field){name, value.text};
    request->field_count++;
    if (name.length != 1 || name.start[0] < 'a' || name.start[0] > 'n')
        return !value.is_number || read_number(value.text, 64, &ignored);
    request->seen |= LETTER(name.start[0]);
    switch (name.start[0]) {
    case 'b':
        request->topic = value.text;
        return !value.is_number;
    case 'i':
        request->properties = value.text;
        request->has_escapes = value.has_escapes;
        return !value.is_number;
    case 'd': /* queues of the template topic */
    case 'l': /* maximum redeliveries */
        return read_number(value.text, 32, &ignored);
    case 'e':
        return read_number(value.text, 32, &request->queue_id);
    case 'f':
        return read_number(value.text, 32, &request->sys_flag);
    case 'g':
        return read_number(value.text, 64, &request->born_ms);
    case 'h':
        return read_number(value.text, 32, &request->message_flag);
    case 'j': /* redeliveries so far */
        return is_text(value.text, "0", 1);
    case 'k': /* unit mode */
        return !value.is_number && (is_text(value.text, "false", 5) || is_text(value.text, "true", 4));
    case 'm':
        request->is_batch = is_text(value.text, "true", 4);
        return !value.is_number && (request->is_batch || is_text(value.text, "false", 5));
    default: /* names of the group, the template topic and the broker */
        return !value.is_number;
    }
}

static int note_member(Request *request, Text name, Value value)
{
    int64_t ignored;
    int64_t *number = is_text(name, "code", 4) ? &request->code : is_text(name, "opaque", 6) ? &request->opaque
        : is_text(name, "flag", 4) ? &request->flag : is_text(name, "version", 7) ? &ignored : NULL;
    if (number == &request->code && request->code) /* the router has dispatched the request by its first code */
        return 0;
    if (number)
        return value.is_number && read_number(value.text, 32, number);
    return !value.has_escapes && (!value.is_number || read_number(value.text, 64, &ignored));
}

static int skip(Input *input, char letter)
{
    int is_there = input->at < input->end && *input->at == letter;
    input->at += is_there;
    return is_there;
}

/* Return the position of the first quote, backslash or byte that is not printable ASCII, or `end` if there is none. */
static inline const uint8_t *skip_plain(const uint8_t *at, const uint8_t *end)
{
#ifdef __SSE2__
    for (; end - at >= 16; at += 16) {
        __m128i bytes = _mm_loadu_si128((const __m128i *)at);
        /* Adding 1 makes 0x7F and most higher bytes negative, and turns 0xFF into 0. */
        __m128i unprintable = _mm_cmplt_epi8(_mm_add_epi8(bytes, _mm_set1_epi8(1)), _mm_set1_epi8(' ' + 1));
        __m128i special = _mm_or_si128(_mm_cmpeq_epi8(bytes, _mm_set1_epi8('"')), _mm_cmpeq_epi8(bytes, _mm_set1_epi8('\\')));
        int found = _mm_movemask_epi8(_mm_or_si128(unprintable, special));
        if (found)
            return at + __builtin_ctz(found);
    }
#endif
    while (at < end && *at != '"' && *at != '\\' && *at >= ' ' && *at < 0x7F)
        at++;
    return at;
}

/* Scan an ASCII-only JSON string. Its escapes are validated when it is decoded. */
static inline int read_string(Input *input, Value *value)
{
    if (!skip(input, '"'))
        return 0;
    const uint8_t *start = input->at, *end = input->end;
    *value = (Value){{start, 0}, 0, 0};
    for (const uint8_t *at = start; (at = skip_plain(at, end)) < end; at++) {
        if (*at == '"') {
            value->text.length = at - start;
            input->at = at + 1;
            return 1;
        }
        if (*at != '\\' || ++at == end)
            return 0;
        value->has_escapes = 1;
    }
    return 0;
}

static inline int read_value(Input *input, Value *value)
{
    if (input->at < input->end && *input->at == '"')
        return read_string(input, value);
    const uint8_t *start = input->at;
    while (input->at < input->end && (*input->at == '-' || (*input->at >= '0' && *input->at <= '9')))
        input->at++;
    *value = (Value){{start, input->at - start}, 1, 0};
    return value->text.length > 0;
}

/* Parse a JSON object without whitespace, as stock clients write it. */
static int read_object(Input *input, Request *request, int are_fields)
{
    if (!skip(input, '{'))
        return 0;
    do {
        Value name, value;
        if (!read_string(input, &name) || name.has_escapes || !skip(input, ':'))
            return 0;
        if (!are_fields && is_text(name.text, "extFields", 9)) {
            if (request->field_count || !read_object(input, request, 1))
                return 0;
        } else if (!read_value(input, &value)
                   || !(are_fields ? note_field(request, name.text, value) : note_member(request, name.text, value))) {
            return 0;
        }
    } while (skip(input, ','));
    return skip(input, '}');
}

static int is_ascii(Text text)
{
    for (size_t i = 0; i < text.length; i++)
        if (text.start[i] >= 0x80)
            return 0;
    return 1;
}

int read_counted(Input *input, int width, Text *text)
{
    if (input->end - input->at < width)
        return 0;
    size_t length = width == 2 ? (size_t)input->at[0] << 8 | input->at[1] : read_u32(input->at);
    input->at += width;
    if ((size_t)(input->end - input->at) < length)
        return 0;
    *text = (Text){input->at, length};
    input->at += length;
    return 1;
}

/* Parse a ROCKETMQ header: numbers, a remark, and name-value pairs. */
static int read_binary(Input *input, Request *request)
{
    Text remark, fields;
    if (input->end - input->at < 13)
        return 0;
    const uint8_t *head = input->at;
    input->at += 13;
    if (!read_counted(input, 4, &remark) || !read_counted(input, 4, &fields) || input->at != input->end || !is_ascii(remark))
        return 0;
    request->code = head[0] << 8 | head[1];
    request->opaque = (int32_t)read_u32(head + 5);
    request->flag = (int32_t)read_u32(head + 9);
    Input pairs = {fields.start, fields.start + fields.length};
    while (pairs.at < pairs.end) {
        Text name;
        Value value = {0};
        if (!read_counted(&pairs, 2, &name) || !read_counted(&pairs, 4, &value.text) || !is_ascii(name) || !is_ascii(value.text)
            || !note_field(request, name, value))
            return 0;
        /* Python drops a field with an empty name or value, and expects long field names if `a` is missing. */
        if (!name.length || (!value.text.length && is_text(name, "a", 1)))
            return 0;
    }
    return 1;
}

size_t decode_text(Text text, uint8_t *out)
{
    const uint8_t *at = text.start, *end = text.start + text.length;
    uint8_t *to = out;
    while (at < end) {
        if (*at != '\\') {
            *to++ = *at++;
            continue;
        }
        if (end - at >= 6 && !memcmp(at, "\\u00", 4) && at[4] >= '0' && at[4] <= '7') {
            uint8_t low = at[5];
            low = low >= '0' && low <= '9' ? low - '0' : low >= 'a' && low <= 'f' ? low - 'a' + 10
                : low >= 'A' && low <= 'F' ? low - 'A' + 10 : 16;
            if (low == 16)
                return 0;
            *to++ = (at[4] - '0') << 4 | low;
            at += 6;
        } else if (end - at >= 2 && (at[1] == '"' || at[1] == '\\' || at[1] == '/')) {
            *to++ = at[1];
            at += 2;
        } else {
            return 0;
        }
    }
    return to - out;
}

int read_send(PyObject *frame, Request *request, Field *fields, Text *body)
{
    if (!PyTuple_Check(frame) || PyTuple_GET_SIZE(frame) != 3 || !PyLong_Check(PyTuple_GET_ITEM(frame, 0))
        || !PyBytes_Check(PyTuple_GET_ITEM(frame, 1)) || !PyBytes_Check(PyTuple_GET_ITEM(frame, 2)))
        return 0;
    int overflow;
    long is_binary = PyLong_AsLongAndOverflow(PyTuple_GET_ITEM(frame, 0), &overflow);
    PyObject *header = PyTuple_GET_ITEM(frame, 1), *content = PyTuple_GET_ITEM(frame, 2);
    Input input = {(const uint8_t *)PyBytes_AS_STRING(header), NULL};
    input.end = input.at + PyBytes_GET_SIZE(header);
    *body = text_of_bytes(content);
    *request = (Request){.fields = fields};
    int is_read = is_binary == 1 ? read_binary(&input, request)
        : is_binary == 0 && read_object(&input, request, 0) && input.at == input.end;
    request->is_batch |= request->code == SEND_BATCH_MESSAGE;
    return is_read && (request->seen & NEEDED) == NEEDED && !request->flag && !(request->sys_flag & ~SYS_FLAGS)
        && (request->code == SEND_MESSAGE_V2 || request->code == SEND_BATCH_MESSAGE);
}

/* Compare two names that are not empty. Most differ in their first byte. */
static inline int compare_names(Text one, Text other)
{
    if (one.start[0] != other.start[0])
        return one.start[0] - other.start[0];
    int order = memcmp(one.start, other.start, one.length < other.length ? one.length : other.length);
    return order ? order : (one.length > other.length) - (one.length < other.length);
}

/* Sort fields by name. Returns 0 if a name is empty. */
static int sort_fields(Field *fields, size_t count)
{
    for (size_t sorted = 0; sorted < count; sorted++) {
        if (!fields[sorted].name.length)
            return 0;
        if (!sorted || compare_names(fields[sorted].name, fields[sorted - 1].name) >= 0)
            continue;
        Field field = fields[sorted];
        size_t at = sorted;
        for (; at && compare_names(field.name, fields[at - 1].name) < 0; at--)
            fields[at] = fields[at - 1];
        fields[at] = field;
    }
    return 1;
}

int read_signed_text(const Request *request, Text properties, Text body, SignedText *text)
{
    if (request->field_count > FIELDS_MAX || !sort_fields(request->fields, request->field_count))
        return 0;
    text->access_key = text->signature = (Text){0};
    text->count = 0;
    for (const Field *field = request->fields; field < request->fields + request->field_count; field++) {
        /* In a signed ROCKETMQ header, Java clients write each field twice, and sign it once. */
        if (field > request->fields && !compare_names(field->name, field[-1].name)) {
            if (!is_text(field->value, field[-1].value.start, field[-1].value.length))
                return 0;
            continue;
        }
        if (is_text(field->name, "AccessKey", 9))
            text->access_key = field->value;
        if (is_text(field->name, "Signature", 9))
            text->signature = field->value;
        else /* only the properties can contain escapes */
            text->parts[text->count++] = is_text(field->name, "i", 1) ? properties : field->value;
    }
    text->parts[text->count++] = body;
    return text->access_key.length > 0;
}
