cpdef bytes column_to_typed_field(object value)
cpdef object typed_field_to_column(bytes field)
