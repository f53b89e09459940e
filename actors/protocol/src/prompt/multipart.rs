//! Writes the `multipart/form-data` bodies of audio requests.

/// A form under construction. The boundary must not occur in any value, and names are not escaped.
#[derive(Debug)]
pub struct FormWriter<'a> {
    boundary: &'a str,
    body: Vec<u8>,
}

impl<'a> FormWriter<'a> {
    /// Starts an empty form.
    pub fn new(boundary: &'a str) -> Self {
        Self {
            boundary,
            body: Vec::new(),
        }
    }

    /// Starts fields that will precede those of `form`. Returns `None` unless a writer built `form`.
    pub fn preceding(form: &'a [u8]) -> Option<Self> {
        let first_line = form.split(|byte| *byte == b'\r').next()?;
        let boundary = std::str::from_utf8(first_line.strip_prefix(b"--")?).ok()?;
        Some(Self::new(boundary))
    }

    /// Returns the form's `Content-Type`.
    pub fn content_type(&self) -> String {
        format!("multipart/form-data; boundary={}", self.boundary)
    }

    /// Adds a text field.
    pub fn add_text(&mut self, name: &str, value: &str) {
        self.add_part(&format!("name=\"{name}\""), value.as_bytes());
    }

    /// Adds the field `file` and ends the form.
    pub fn finish_with_file(mut self, file_name: &str, content: &[u8]) -> Vec<u8> {
        let end = format!("--{}--\r\n", self.boundary);
        let params = format!("name=\"file\"; filename=\"{file_name}\"");
        self.add_part(&params, content);
        [self.body.as_slice(), end.as_bytes()].concat()
    }

    /// Appends the `form` that was passed to [`Self::preceding`].
    pub fn finish_with_form(self, form: &[u8]) -> Vec<u8> {
        [self.body.as_slice(), form].concat()
    }

    fn add_part(&mut self, params: &str, content: &[u8]) {
        let boundary = self.boundary;
        let head = format!("--{boundary}\r\nContent-Disposition: form-data; {params}\r\n\r\n");
        self.body.reserve(head.len() + content.len() + 2);
        for bytes in [head.as_bytes(), content, b"\r\n"] {
            self.body.extend_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_can_be_added_before_a_finished_form() {
        let form = FormWriter::new("b").finish_with_file("a.wav", b"RIFF");
        let mut writer = FormWriter::preceding(&form).unwrap();
        writer.add_text("model", "m");

        assert_eq!(writer.content_type(), "multipart/form-data; boundary=b");
        assert_eq!(
            String::from_utf8(writer.finish_with_form(&form)).unwrap(),
            "--b\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\nm\r\n\
             --b\r\nContent-Disposition: form-data; name=\"file\"; filename=\"a.wav\"\r\n\r\nRIFF\r\n\
             --b--\r\n"
        );
        assert!(FormWriter::preceding(b"{}").is_none());
    }
}
